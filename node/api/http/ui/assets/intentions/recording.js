// A button that makes a service's sidecars record the paths of its calls, so that later previews can judge permissions.
import { get, path, send } from "../api.js";
import { editable } from "../configuration/kinds.js";
import { scopeNote } from "../datacenters/scope.js";
import { h } from "../dom.js";
import { confirm } from "../parts/dialog.js";
import { toast } from "../parts/toast.js";

const MODE_KEY = "lictor-intentions";

/** `onDone` is called once the service's entry is written. */
export function recordButton(service, onDone) {
  const onclick = () => record(service, onDone).catch((error) => toast(error.message, "bad"));
  return h("button", { class: "button small", type: "button", onclick }, `Record the paths of ${service}`);
}

async function record(service, onDone) {
  const [stored, { Chain }] = await Promise.all([get(path`/v1/config/service-defaults/${service}`, { missing: true }), get(path`/v1/discovery-chain/${service}`)]);
  const entry = stored ? editable(stored) : { Kind: "service-defaults", Name: service };
  if (entry.Meta?.[MODE_KEY] === "audit") throw new Error(`${service} is in audit mode, which records its paths already.`);
  entry.Meta = { ...entry.Meta, [MODE_KEY]: "record" };
  const isTcp = Chain.Protocol === "tcp";
  if (isTcp) entry.Protocol = "http";
  const text = [`Its service-defaults entry gets the Meta ${MODE_KEY} = "record". Intentions stay enforced.`, isTcp && ` Its protocol changes from tcp to http, so any call to ${service} that is not HTTP will fail.`];
  if (!(await confirm(`Record the paths of ${service}?`, text, "Record", { danger: isTcp, scope: scopeNote(true) }))) return;
  if (!(await send("PUT", `/v1/config?cas=${stored?.ModifyIndex ?? 0}`, entry))) throw new Error(`Someone else has changed the service-defaults of ${service}. Try again.`);
  toast(`${service} records the paths of its calls from now on`);
  onDone();
}
