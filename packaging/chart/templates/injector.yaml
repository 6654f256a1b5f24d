{{- if .Values.injector.enabled }}
{{- $rules := fromYamlArray `[{
  apiGroups: [admissionregistration.k8s.io], resources: [mutatingwebhookconfigurations],
  resourceNames: [lictor-injector], verbs: [get, update]}]` }}
{{ include "lictor.account" (dict "root" . "name" "lictor-injector" "rules" $rules) }}
---
# The injector fills this with its certificate.
apiVersion: v1
kind: Secret
metadata: {name: lictor-injector}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: lictor-injector}
rules: [{apiGroups: [""], resources: [secrets], resourceNames: [lictor-injector], verbs: [get, patch]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: lictor-injector}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: lictor-injector}
subjects: [{kind: ServiceAccount, name: lictor-injector, namespace: {{ quote .Release.Namespace }}}]
---
apiVersion: v1
kind: Service
metadata: {name: lictor-injector}
spec:
  selector: {app.kubernetes.io/name: lictor-injector}
  ports: [{port: 443, targetPort: 8443}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: lictor-injector}
spec:
  replicas: {{ .Values.injector.replicas }}
  {{- include "lictor.pods" (dict "root" . "name" "lictor-injector" "user" 5995) | nindent 2 }}
          args:
            - kubernetes
            - injector
            - -cluster={{ include "lictor.cluster" . }}
            - {{ printf "-image=%s" (include "lictor.image" .) | quote }}
            - {{ printf "-socket-dir=%s/run" .Values.agent.hostDir | quote }}
            - {{ printf "-resources=%s" (toJson .Values.injector.sidecarResources) | quote }}
          resources: {{ toJson .Values.injector.resources }}
          # The API server may still call a replica for a moment after it is deleted.
          lifecycle: {preStop: {sleep: {seconds: 5}}}
          volumeMounts: [{name: tmp, mountPath: /tmp}]
      {{- include "lictor.spread" "lictor-injector" | nindent 6 }}
      volumes: [{name: tmp, emptyDir: {medium: Memory}}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: lictor-injector}
webhooks:
  - name: lictor-injector.{{ .Release.Namespace }}.svc
    admissionReviewVersions: [v1]
    sideEffects: None
    # Otherwise a pod would start outside the mesh while the injector is down.
    failurePolicy: Fail
    clientConfig:
      service: {name: lictor-injector, namespace: {{ quote .Release.Namespace }}, path: /mutate}
    rules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
    namespaceSelector:
      matchExpressions:
        - {key: kubernetes.io/metadata.name, operator: In, values: {{ toJson .Values.namespaces }}}
        - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, {{ quote .Release.Namespace }}]}
    matchConditions:
      - name: annotated
        expression: has(object.metadata.annotations) && "consul.hashicorp.com/connect-inject" in object.metadata.annotations
{{- end }}
