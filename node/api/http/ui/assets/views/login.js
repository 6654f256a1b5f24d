// The page to which an OIDC provider sends the browser back.
import { offerToken } from "../api.js";
import { fill, h } from "../dom.js";
import { finishLogin } from "../login.js";
import { icon } from "../parts/icon.js";

export async function show(page) {
  page.title("Log in");
  try {
    await finishLogin();
  } catch (error) {
    const retry = async () => (await offerToken()) && location.replace("/ui/");
    const button = h("button", { class: "button primary", type: "button", onclick: retry }, "Log in again");
    fill(page.root, h("div", { class: "state bad", role: "alert" }, icon("cross"), h("h2", {}, "The login failed"), h("p", {}, error.message), button));
  }
}
