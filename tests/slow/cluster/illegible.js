// Returns every illegible text on the page: outside the viewport, overlapping another text, or too low in contrast.
const luminance = (colour) => colour.match(/[\d.]+/g).slice(0, 3).reduce((sum, part, place) => {
  const share = part / 255;
  return sum + [0.2126, 0.7152, 0.0722][place] * (share <= 0.03928 ? share / 12.92 : ((share + 0.055) / 1.055) ** 2.4);
}, 0);

// Returns an element's text colour, and the colour of the nearest filled element behind it.
const isClear = (colour) => colour === "none" || /, 0\)$/.test(colour);
const front = (element) => getComputedStyle(element)[element instanceof SVGElement ? "fill" : "color"];
const fillOf = (element) => getComputedStyle(element)[element instanceof SVGGeometryElement ? "fill" : "backgroundColor"];
const behind = ({ element, left, right, top, bottom }) => document.elementsFromPoint((left + right) / 2, (top + bottom) / 2)
  .filter((other) => !(other instanceof SVGTextElement)).map(fillOf).find((colour) => !isClear(colour));

const texts = [];
const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
while (walker.nextNode()) {
  const node = walker.currentNode, range = document.createRange();
  range.selectNodeContents(node);
  // Warnings below the edge of their box are reached by scrolling.
  const edge = node.parentElement.closest("#warnings")?.getBoundingClientRect().bottom ?? Infinity;
  for (const { left, top, right, bottom } of range.getClientRects())
    if (node.data.trim() && right > left && top < edge) texts.push({ text: node.data.trim().slice(0, 60), element: node.parentElement, left, top, right, bottom });
}

const faults = new Set();
for (const one of texts) {
  const [dark, light] = [luminance(front(one.element)), luminance(behind(one) ?? "255, 255, 255")].sort((a, b) => a - b);
  const contrast = (light + 0.05) / (dark + 0.05);
  // The minimum contrast ratio in the WCAG accessibility guidelines.
  if (contrast < 4.5) faults.add(`contrast of ${contrast.toFixed(1)}: ${one.text}`);
  const picture = one.element.ownerSVGElement?.getBoundingClientRect();
  if (one.right > innerWidth + 1 || one.bottom > picture?.bottom) faults.add(`beyond the edge: ${one.text}`);
  const isOver = (other) => Math.min(one.right, other.right) - Math.max(one.left, other.left) > 2
    && Math.min(one.bottom, other.bottom) - Math.max(one.top, other.top) > 4;
  for (const other of texts) if (one.element !== other.element && isOver(other)) faults.add(`over each other: ${one.text} | ${other.text}`);
}
return [...faults];
