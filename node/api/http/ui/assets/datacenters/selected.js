// The datacenter that this page acts on. It is `?dc=` of the page's URL, and never changes while the page is loaded:
// selecting another one loads a new page, so no pending request or draft can end up in the wrong datacenter.

/** The name in the URL; empty for the datacenter of the node that served the page. */
export const selected = new URLSearchParams(location.search).get("dc") ?? "";

/** Return a URL of the UI or the API for the selected datacenter. */
export function inDatacenter(url) {
  if (!selected || /[?&]dc=/.test(url)) return url;
  return url.replace(/^[^#]*/, (start) => `${start}${start.includes("?") ? "&" : "?"}dc=${encodeURIComponent(selected)}`);
}
