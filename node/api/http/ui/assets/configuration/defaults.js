// Buttons that change a service's service-defaults entry, so that its sidecars see or record its requests.
import { get, path, send } from "../api.js";
import { scopeNote } from "../datacenters/scope.js";
import { h } from "../dom.js";
import { confirmEntry } from "../intentions/enforcement.js";
import { confirm } from "../parts/dialog.js";
import { toast } from "../parts/toast.js";
import { editable } from "./kinds.js";

const MODE_KEY = "lictor-intentions";
const toHttp = (service) => `Its protocol changes from tcp to http, so any call to ${service} that is not HTTP will fail.`;

/** Return a button that makes the sidecars record paths, so that later previews can judge permissions. `onDone` is called after the write. */
export const recordButton = (service, onDone) => button(`Record the paths of ${service}`, () => record(service), onDone);

/** Like `recordButton`, to declare that the service speaks HTTP. */
export const protocolButton = (service, onDone) => button(`Declare that ${service} speaks HTTP`, () => declareHttp(service), onDone);

function button(label, change, onDone) {
  const onclick = () => change().then((isWritten) => isWritten && onDone(), (error) => toast(error.message, "bad"));
  return h("button", { class: "button small", type: "button", onclick }, label);
}

async function record(service) {
  const [{ entry, write }, { Chain }] = await Promise.all([defaultsOf(service), get(path`/v1/discovery-chain/${service}`)]);
  if (entry.Meta?.[MODE_KEY] === "audit") throw new Error(`${service} is in audit mode, which records its paths already.`);
  entry.Meta = { ...entry.Meta, [MODE_KEY]: "record" };
  const isTcp = Chain.Protocol === "tcp";
  if (isTcp) entry.Protocol = "http";
  const text = [`Its service-defaults entry gets the Meta ${MODE_KEY} = "record". Intentions stay enforced.`, isTcp && ` ${toHttp(service)}`];
  if (!(await confirm(`Record the paths of ${service}?`, text, "Record", { danger: isTcp, scope: scopeNote(true) }))) return false;
  return write(`${service} records the paths of its calls from now on`);
}

async function declareHttp(service) {
  const { entry, write } = await defaultsOf(service);
  entry.Protocol = "http";
  if (!(await confirm(`Declare that ${service} speaks HTTP?`, toHttp(service), "Declare", { danger: true, scope: scopeNote(true) }))) return false;
  return write(`${service} has the protocol http from its next connection on`);
}

/** Return a service's `entry`, and `write(message)`, which stores it unless someone else has changed it. */
async function defaultsOf(service) {
  const stored = await get(path`/v1/config/service-defaults/${service}`, { missing: true });
  const entry = stored ? editable(stored) : { Kind: "service-defaults", Name: service };
  async function write(message) {
    if (!(await send("PUT", `/v1/config?cas=${stored?.ModifyIndex ?? 0}`, entry))) throw new Error(`Someone else has changed the service-defaults of ${service}. Try again.`);
    toast(message);
    confirmEntry(`The service-defaults of ${service}`, entry.Kind, service, stored);
    return true;
  }
  return { entry, write };
}
