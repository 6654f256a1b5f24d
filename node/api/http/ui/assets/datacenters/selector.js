// The frame's datacenter selector, and the banner on the pages of another datacenter.
import { get } from "../api.js";
import { fill, h } from "../dom.js";
import { icon } from "../parts/icon.js";
import { onStatus, onStatusError } from "../status.js";
import { globalScope, setDatacenters } from "./scope.js";
import { selected } from "./selected.js";

/** Set while the page of a newly selected datacenter loads. */
const HAS_CHOSEN = "lictor-datacenter-chosen";

const select = h("select", { "aria-label": "Datacenter", onchange: choose });
/** Hidden unless there is more than one datacenter. */
export const selector = h("label", { class: "datacenter", hidden: true }, h("span", {}, "Datacenter"), select);
export const remoteBanner = h("p", { class: "trouble remote", role: "status", hidden: true });

/** The serving node's own datacenter comes first. */
let names = [];
let runsConsul = false;
let scope = "";
const current = () => names.find((name) => name.toLowerCase() === selected.toLowerCase()) ?? (selected || names[0]);

/** Return the URL of the current section in a datacenter. A service or key may not exist there, so it is dropped. */
export function sectionIn(name) {
  const section = location.pathname.split("/").slice(0, 3).join("/");
  return new URL(name === names[0] ? section : `${section}?${new URLSearchParams({ dc: name })}`, location.href).href;
}

function choose() {
  const name = select.value;
  select.value = current(); // the user may stay, because of unsaved changes
  sessionStorage.setItem(HAS_CHOSEN, name);
  location.assign(sectionIn(name));
}

function draw() {
  setDatacenters(current(), names);
  const options = [...new Set([...names, current()])].filter(Boolean).sort();
  selector.hidden = options.length < 2;
  fill(select, options.map((name) => h("option", { value: name }, name === names[0] ? `${name} (local)` : name)));
  select.value = current();
  remoteBanner.hidden = current() === names[0];
  scope = globalScope();
  const changes = scope ? `Changes to intentions, most configuration entries, policies, roles and global tokens apply in ${scope}.` : "Changes apply only to it.";
  const text = runsConsul
    ? "It runs Consul, so pages and figures that need Lictor's servers, such as traffic and problems, are not available."
    : ["All pages show its data. ", changes, " Commands need ", h("code", {}, `-datacenter ${current()}`), "."];
  const back = names[0] && h("a", { href: location.origin + "/ui/", target: "_self", onclick: goHome }, `Back to ${names[0]}`);
  fill(remoteBanner, icon("cluster"), h("span", {}, h("b", {}, `Datacenter ${current()}. `), text), back);
}

function goHome(event) {
  event.currentTarget.href = sectionIn(names[0]);
}

async function load() {
  names = await get("/v1/catalog/datacenters", { quiet: true, signal: null }).catch(() => names);
  draw();
  if (sessionStorage.getItem(HAS_CHOSEN) === current()) select.focus();
  sessionStorage.removeItem(HAS_CHOSEN);
}

let linked = "";
onStatus(({ Datacenters }) => {
  const now = Datacenters.map(({ Name }) => Name).sort().join();
  if (now !== linked) load();
  else if (scope !== globalScope()) draw();
  linked = now;
});
onStatusError(({ status }) => {
  runsConsul = status === 404;
  draw();
});
draw();
load();
