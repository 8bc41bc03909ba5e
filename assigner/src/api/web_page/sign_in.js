// The user's token, and the form that asks for it. The token stays in this tab, and goes only to this node.

import { element, setText } from "./elements.js";

const TOKEN = "mandoline-token";
/** The longest token that a cluster can have. */
const TOKEN_MAX = 1_024;

export const storedToken = () => sessionStorage.getItem(TOKEN);

export const forgetToken = () => sessionStorage.removeItem(TOKEN);

/** Creates the form. It calls `entered` once it has stored a token.
 * @param {string[]} reasons Why the page asks.
 * @param {() => void} entered
 */
export function signInForm(reasons, entered) {
  const input = element("input", { type: "password", name: "token", autocomplete: "off", required: "" });
  const form = element("form", {}, element("label", {}, "Token", input), element("button", {}, "Sign in"));
  const refusal = element("div", { class: "bad", role: "alert" });
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    const token = input.value.trim();
    const problem = tokenProblem(token);
    if (problem) {
      setText(refusal, problem);
      input.select();
      return;
    }
    sessionStorage.setItem(TOKEN, token);
    entered();
  });
  return element("section", {}, ...reasons.map((text) => element("p", {}, text)), form, refusal);
}

/** Says why a text cannot be a token. The node could not say it, because such a text does not fit into a header.
 * @param {string} token
 */
function tokenProblem(token) {
  if (token === "") return "The token is empty. Paste it again.";
  if (/\s/.test(token)) return "The token has a space or a line end in it. Paste only one token, on one line.";
  if (/[\u2018-\u201f]/.test(token)) return "The token has curly quotes in it. Paste it without the quotes.";
  if (/[^!-~]/.test(token)) return "The token has a character that is not visible ASCII. Copy it again from its file.";
  if (token.length > TOKEN_MAX) return `The token has more than ${TOKEN_MAX} characters. Copy it again from its file.`;
  return "";
}

/** Says who is signed in. Only the callers of an access file have names.
 * @param {string | null} caller
 */
export function describeCaller(caller) {
  if (!storedToken()) return caller ? `signed in as ${caller}, by your browser's certificate` : "";
  return caller ? `signed in as ${caller}` : "signed in with a shared token";
}
