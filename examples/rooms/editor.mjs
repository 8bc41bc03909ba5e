// The browser's side: a text area that shows a Yjs text. It knows nothing of Mandoline.

import { HocuspocusProvider } from "@hocuspocus/provider";

const name = decodeURIComponent(location.pathname.split("/")[1]);
const area = /** @type {HTMLTextAreaElement} */ (document.querySelector("textarea"));
const status = /** @type {HTMLOutputElement} */ (document.querySelector("output"));
document.getElementsByTagName("h1")[0].textContent = name;

// The document's name is in the path, because the proxy and the gate take the key from there.
const provider = new HocuspocusProvider({
  url: `${location.origin.replace("http", "ws")}/${encodeURIComponent(name)}`,
  name,
  onStatus: (event) => status.replaceChildren(`(${event.status})`),
});
const text = provider.document.getText("text");

/**
 * Returns the lengths of the common beginning and the common end of two texts.
 * @param {string} before
 * @param {string} after
 */
function unchanged(before, after) {
  const most = Math.min(before.length, after.length);
  let [start, end] = [0, 0];
  while (start < most && before[start] === after[start]) start++;
  while (start + end < most && before.at(-1 - end) === after.at(-1 - end)) end++;
  // A change must not cut a character of two units in half.
  if (/[\ud800-\udbff]/.test(before[start - 1] ?? "")) start--;
  if (end > 0 && /[\udc00-\udfff]/.test(before[before.length - end])) end--;
  return [start, end];
}

area.addEventListener("input", () => {
  const [start, end] = unchanged(text.toString(), area.value);
  provider.document.transact(() => {
    text.delete(start, text.length - start - end);
    text.insert(start, area.value.slice(start, area.value.length - end));
  });
});

text.observe(() => {
  const [start, end] = unchanged(area.value, text.toString());
  area.setRangeText(text.toString().slice(start, text.length - end), start, area.value.length - end, "preserve");
});
