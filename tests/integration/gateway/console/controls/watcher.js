// Reports each control that the console shows, however briefly, as [page, name].
{
  const CONTROLS = `button, summary, a.button, a[download], .menu a, .run .tabs a, .chart .column, [role=button], [role=menuitem],
    :is(select, input[type=checkbox], input[type=file]):not(dialog *)`;
  // Controls whose text is data. One of each kind stands for the others.
  const KINDS = {
    ".menu > summary": "a menu",
    ".command button": "Copy",
    ".path button:first-child": "the root directory",
    ".path button": "a parent directory",
    "td.directory > button": "a directory",
    "td.file > button": "a file",
    "td.file > a": "a large file",
    ".changes td > button": "a changed file",
    "tr.step button": "a step",
    "td > input[type=checkbox]": "the selection of a row",
    ".chart .column": "a bar",
  };
  const find = (selector) => document.querySelector(selector);
  const ownText = ({ childNodes }) => [...childNodes].map((node) => node.nodeValue).join("");

  // The address changes before the page does, so only the elements say which page this is.
  const pageOf = (control) => {
    if (control.closest("nav[aria-label=Pages], .sign-in, .notices, .problem, .command")) return "Frame";
    if (control.closest(".uploads")) return "Sandboxes/item/Files";
    const page = find("nav[aria-label=Pages] [aria-current]").textContent;
    if (find(".run")) return `${page}/run`;
    if (!find(".crumbs")) return page;
    const tab = !control.closest(".heading") && find(".tabs [aria-current]");
    return tab ? `${page}/item/${tab.textContent}` : `${page}/item`;
  };

  const nameOf = (control) => {
    const kind = Object.keys(KINDS).find((selector) => control.matches(selector));
    if (kind) return KINDS[kind];
    // A tab gets its count later, and a label has the options of its list.
    const holder = control.closest(".tabs a") ?? control.labels?.[0];
    const text = control.ariaLabel ?? (holder ? ownText(holder) : control.textContent);
    const dialog = control.closest("dialog")?.querySelector("h2").textContent;
    return [dialog, text.trim()].filter(Boolean).join(" > ").replace(/\d+/g, "N");
  };

  window.identify = (control) => [pageOf(control), nameOf(control)];

  const known = new Set();
  const report = (page, name) => {
    if (!known.has(`${page} ${name}`)) window.onControl(page, name);
    known.add(`${page} ${name}`);
  };
  new MutationObserver(() => {
    for (const each of document.querySelectorAll(CONTROLS)) if (!each.disabled) report(...identify(each));
    for (const each of document.querySelectorAll("nav[aria-label=Pages] li a")) report(each.textContent, "");
    for (const each of document.querySelectorAll(".tabs a[href^='#/sandboxes/']")) report(`Sandboxes/item/${each.textContent}`, "");
  }).observe(document, { subtree: true, childList: true, characterData: true, attributeFilter: ["disabled"] });

  // Requests that match `refused` fail until the next click, so that "Try again" stays until it is used.
  const send = fetch;
  window.fetch = async (url, options) =>
    window.refused?.test(url) ? Response.json({ error: { message: "the test refuses" } }, { status: 400 }) : send(url, options);
  addEventListener("click", () => delete window.refused, true);
}
