// Kubernetes service accounts, as `raftstate/model/values/pod_identity.py` encodes them.

const IDENTITY = /^k8s_([a-z0-9-]+)_([a-z0-9-]+(?:_[a-z0-9-]+)*)$/;

/** Return a service's name as operators write it: "shop/web" for the identity of that service account. */
export function shownName(name) {
  const [, namespace, account] = IDENTITY.exec(name) ?? [];
  return account && !account.endsWith("-sidecar-proxy") ? `${namespace}/${account.replaceAll("_", ".")}` : name;
}
