// Keys and their values: /ui/keys?in=FOLDER, ?key=KEY, ?new=FOLDER.
import { browse } from "../keys/browser.js";
import { edit } from "../keys/editor.js";

export function show(page) {
  const asked = new URLSearchParams(location.search);
  if (asked.get("key")) return edit(page, asked.get("key"));
  if (asked.has("new")) return edit(page, "", asked.get("new"));
  return browse(page, asked.get("in") ?? "");
}
