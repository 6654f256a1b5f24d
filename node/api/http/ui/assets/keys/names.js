// Treats keys as paths in folders, and builds their UI links and API paths.
import { breadcrumbs } from "../editing/breadcrumbs.js";

/** A key's API path. Slashes are escaped too, because browsers would otherwise normalize "a/../b". */
export const ofKey = (key) => `/v1/kv/${encodeURIComponent(key)}`;

export const folderLink = (folder) => (folder ? `/ui/keys?${new URLSearchParams({ in: folder })}` : "/ui/keys");
export const keyLink = (key) => `/ui/keys?${new URLSearchParams({ key })}`;

/** The folder that a key or folder is in: "a/b/c" → "a/b/", "a/b/" → "a/", "/" → "". */
export const folderOf = (key) => key.slice(0, key.slice(0, -1).lastIndexOf("/") + 1);

/** Return the breadcrumbs for a folder or key. */
export function crumbs(name) {
  const above = [];
  for (let at = folderOf(name); at; at = folderOf(at)) above.unshift([folderLink(at), at.slice(folderOf(at).length, -1) || "(no name)"]);
  if (!name) return breadcrumbs([], "All keys");
  return breadcrumbs([[folderLink(""), "All keys"], ...above], name.slice(folderOf(name).length).replace(/(.)\/$/, "$1"));
}
