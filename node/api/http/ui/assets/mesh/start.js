// Getting-started steps, which a new cluster shows in place of the graph.
import { h } from "../dom.js";

const STEPS = [
  ["Register the upstream app (here on port 8080) and start its sidecar:", "lictor services register -name api -port 8080\nlictor connect -service-id api"],
  ["Do the same for the app that calls it:", "lictor services register -name web -port 0\nlictor connect -service-id web -upstreams api"],
  ["Allow the call. The second command prints the address that web uses to reach api:", "lictor intentions create web api\nlictor connect env -service-id web"],
];

/** Return the steps, each with its commands. */
export const start = () =>
  h(
    "section",
    { class: "card start" },
    h("h2", {}, "No services yet"),
    h("p", { class: "faint" }, "The cluster is running. Connect your first two apps in three steps:"),
    h("ol", {}, STEPS.map(([words, commands]) => h("li", {}, h("p", {}, words), h("pre", { class: "code" }, commands)))),
  );
