// What all charts share: the canvas, its margins, and colours.

/** The space for the axes: their names and labels. */
export const LEFT = 58;
export const BOTTOM = 20;
/** Colours that remain distinct for people who see fewer of them, on a light and on a dark page. */
export const COLOURS = ["#3b78b5", "#e08a1e", "#2f9e77", "#c94f4f", "#8f6fc0", "#8a8f3c", "#4bb0c4", "#a86b4c"];

/** Prepares a canvas for its size on the screen.
 * @param {HTMLCanvasElement} canvas
 */
export function begin(canvas) {
  const { clientWidth: width, clientHeight: height } = canvas;
  const ratio = window.devicePixelRatio || 1;
  const [wide, high] = [Math.round(width * ratio), Math.round(height * ratio)];
  if (canvas.width !== wide || canvas.height !== high) [canvas.width, canvas.height] = [wide, high];
  const context = canvas.getContext("2d");
  if (!context || width === 0) return null;
  context.setTransform(ratio, 0, 0, ratio, 0, 0);
  context.clearRect(0, 0, width, height);
  const style = getComputedStyle(canvas);
  context.font = `12px ${style.fontFamily}`;
  context.fillStyle = style.getPropertyValue("--quiet");
  return { context, width, height, style };
}

/** Writes the name of a vertical axis from bottom to top.
 * @param {CanvasRenderingContext2D} context
 * @param {string} name
 * @param {number} bottom
 */
export function nameAxis(context, name, bottom) {
  context.save();
  context.translate(11, bottom);
  context.rotate(-Math.PI / 2);
  context.fillText(name, 0, 0);
  context.restore();
}

/** A small square for a legend. A style attribute would need permission from the page's security policy.
 * @param {string} colour
 */
export function swatch(colour) {
  const svg = document.createElementNS("http://www.w3.org/2000/svg", "svg");
  svg.setAttribute("aria-hidden", "true");
  svg.setAttribute("viewBox", "0 0 1 1");
  const square = document.createElementNS("http://www.w3.org/2000/svg", "rect");
  for (const [name, value] of Object.entries({ width: "1", height: "1", fill: colour })) {
    square.setAttribute(name, value);
  }
  svg.append(square);
  return svg;
}
