{{- $sync := .Values.sync }}
{{- $exports := $sync.exportNamespace | default .Release.Namespace }}
{{- $rules := fromYamlArray `[
  {apiGroups: [""], resources: [services, nodes, pods], verbs: [list, watch]},
  {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]},
  {apiGroups: [""], resources: [namespaces], resourceNames: [kube-system], verbs: [get]}]` }}
{{ include "lictor.account" (dict "root" . "name" "lictor-sync" "rules" $rules) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: lictor-sync, namespace: {{ quote $exports }}}
rules:
  - {apiGroups: [""], resources: [services], verbs: [create, patch, delete]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [create, patch, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: lictor-sync, namespace: {{ quote $exports }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: lictor-sync}
subjects: [{kind: ServiceAccount, name: lictor-sync, namespace: {{ quote .Release.Namespace }}}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: lictor-sync}
spec:
  replicas: {{ $sync.replicas }}
  {{- include "lictor.pods" (dict "root" . "name" "lictor-sync" "user" 5995) | nindent 2 }}
          args:
            - kubernetes
            - sync
            - -cluster={{ include "lictor.cluster" . }}
            - -namespaces={{ join "," .Values.namespaces | required "namespaces is missing" }}
            - -opt-in={{ not $sync.default }}
            - -no-pod-addresses={{ not $sync.podAddresses }}
            - -namespace-suffix={{ $sync.namespaceSuffix }}
            - {{ printf "-export-tag=%s" $sync.exportTag | quote }}
            - -export-namespace={{ $exports }}
          resources: {{ toJson $sync.resources }}
          volumeMounts:
            - {name: socket, mountPath: /run/lictor/agent, readOnly: true}
            - {name: jwt, mountPath: /run/lictor/jwt, readOnly: true}
            - {name: state, mountPath: /run/lictor/state}
      {{- include "lictor.spread" "lictor-sync" | nindent 6 }}
      volumes:
        - {name: socket, hostPath: {path: "{{ .Values.agent.hostDir }}/run", type: DirectoryOrCreate}}
        - {name: jwt, projected: {sources: [{serviceAccountToken: {audience: lictor, path: token}}]}}
        - {name: state, emptyDir: {medium: Memory}}
