// What HTML cannot do: relative times, confirmations, and whether the page is up to date.
// The content security policy forbids scripts and styles in attributes, so all code is here.

// Each has the time zone, because an hour occurs twice when clocks are set back.
const formats = {
  full: new Intl.DateTimeFormat(undefined, {dateStyle: "medium", timeStyle: "long"}),
  exact: new Intl.DateTimeFormat(undefined, {weekday: "short", day: "numeric", month: "short", hour: "2-digit", minute: "2-digit", timeZoneName: "short"}),
};
const clock = new Intl.DateTimeFormat(undefined, {timeStyle: "medium"});
const units = [["d", 86400], ["h", 3600], ["min", 60], ["s", 1]];

function duration(seconds) {
  const at = units.findIndex(([, length]) => seconds >= length);
  if (at < 0) return "0 s";
  const [unit, length] = units[at];
  const rest = at < 2 ? Math.floor(seconds % length / units[at + 1][1]) : 0;
  return `${Math.floor(seconds / length)} ${unit}${rest ? ` ${rest} ${units[at + 1][0]}` : ""}`;
}

// One switch for all times, because a list would have hundreds of places to stop at if each could have the focus.
const times = document.getElementById("times");
times.hidden = false;
times.ariaPressed = /\btidelog-times=exact/.test(document.cookie);
times.addEventListener("click", () => {
  times.ariaPressed = times.ariaPressed !== "true";
  const choice = times.ariaPressed === "true" ? "exact" : "relative";
  document.cookie = `tidelog-times=${choice};path=/;max-age=31536000;samesite=strict`;
  showTimes();
});

function showTimes() {
  const usual = times.ariaPressed === "true" ? "full" : "relative";
  for (const element of document.querySelectorAll("time[datetime]")) {
    const at = new Date(element.dateTime);
    const seconds = Math.round((at - Date.now()) / 1000);
    const format = formats[element.dataset.show ?? usual];
    const text = format ? format.format(at)
      : seconds > 0 ? `in ${duration(seconds)}` : `${duration(-seconds)} ago`;
    if (element.textContent !== text) element.textContent = text;
    if (!element.title) element.title = formats.full.format(at);
  }
}

const live = document.getElementById("live");
const freshness = document.getElementById("freshness");
let updatedAt = new Date();

let behind = "";

function showFreshness(problem) {
  document.documentElement.classList.toggle("is-old", Boolean(problem));
  freshness.classList.toggle("is-behind", Boolean(behind));
  freshness.hidden = false;
  freshness.value = problem ? `${problem} Showing data from ${clock.format(updatedAt)}.` : behind || "Live";
}

// The number of problems is part of the content, because only that is updated.
function showProblems() {
  const number = document.getElementById("problems")?.value ?? "";
  const badge = document.getElementById("badge");
  if (!badge || badge.textContent === number) return;  // a user who may not see Now has no badge
  badge.textContent = number;
  document.title = (number ? `(${number}) ` : "") + document.title.replace(/^\(\d+\) /, "");
  const icon = document.querySelector("link[rel=icon]");
  icon.href = icon.href.replace(/[^/]+$/, number ? "icon-problem.svg" : "icon.svg");
}

// While the user reads a list, its rows change, but stay where they are. New ones wait behind a button.
function isRead(list) {
  const {top, bottom} = list.getBoundingClientRect();
  return top < 0 && bottom > 0 || Boolean(list.querySelector("tbody:hover, tbody:focus-within, tbody :checked"));
}

function listsThatAreRead() {
  return [...live.querySelectorAll("[data-rows]")].filter(isRead);
}

function keepRows(html) {
  const lists = listsThatAreRead();
  if (!lists.length) return html;
  const page = new DOMParser().parseFromString(html, "text/html");
  const waiting = page.getElementById("waiting");
  for (const list of lists) {
    const name = list.dataset.rows;
    const body = page.querySelector(`[data-rows="${name}"] tbody`);
    if (!body) continue;
    const rows = new Map([...body.rows].map(row => [row.id, row]));
    const before = [...rows.keys()].join("\n");
    body.replaceChildren(...[...list.tBodies[0].rows].map(row => rows.get(row.id) ?? row.cloneNode(true)));
    if ([...body.rows].map(row => row.id).join("\n") === before) continue;
    for (const row of body.rows) rows.delete(row.id);
    waiting.hidden = false;
    waiting.textContent = rows.size ? `${rows.size} new ${rows.size > 1 ? name : name.slice(0, -1)}` : "Update the list";
  }
  return page.body.innerHTML;
}

// A live update leaves alone what the user has typed or ticked, and so also the version that it refers to.
function isEdited(field) {
  if (field.type === "checkbox") return field.checked;
  if (field === document.activeElement) return true;
  if (field.options) return field.selectedIndex !== Math.max([...field.options].findIndex(option => option.defaultSelected), 0);
  return field.value !== field.defaultValue;
}

htmx.registerExtension("edits", {
  htmx_before_morph_node(element) {
    if (element.matches("input[type=checkbox]")) return !isEdited(element);
    return !(element.matches("form") && [...element.querySelectorAll("input:not([type=hidden]), select")].some(isEdited));
  },
});

function catchUp() {
  const waiting = document.getElementById("waiting");
  if (!waiting.hidden && !listsThatAreRead().length) waiting.click();
}

live.addEventListener("htmx:sse:before:message", event => {
  const message = event.detail.message;
  if (!message.event) message.data = keepRows(message.data);
});
live.addEventListener("click", event => {
  if (event.target.id !== "waiting") return;
  event.target.hidden = true;
  if (event.isTrusted) scrollTo(0, 0);
});
live.addEventListener("mouseout", catchUp);
live.addEventListener("focusout", catchUp);
addEventListener("scroll", catchUp, {passive: true});
live.addEventListener("change", event => {
  if ("tickAll" in event.target.dataset) {
    for (const box of live.querySelectorAll("tbody input[name=job]")) box.checked = event.target.checked;
  }
  catchUp();
});

showTimes();
setInterval(showTimes, 1000);
new MutationObserver(showTimes).observe(live, {childList: true, characterData: true, subtree: true, attributeFilter: ["datetime"]});

live.addEventListener("htmx:sse:after:message", event => {
  if (event.detail.message.event) return;
  updatedAt = new Date();
  showProblems();
  showFreshness(null);
});
live.addEventListener("behind", event => {
  behind = event.detail.data;
  showFreshness(null);
});
live.addEventListener("unavailable", event => showFreshness(event.detail.data));
const isLive = live.hasAttribute("hx-sse:connect");
live.addEventListener(isLive ? "htmx:sse:error" : "htmx:error", () => showFreshness("The monitor does not respond."));

// Copies the text of another element. Without TLS there is no clipboard, so the text is selected.
document.addEventListener("click", event => {
  const source = document.getElementById(event.target.dataset?.copy);
  if (!source) return;
  getSelection().selectAllChildren(source);
  navigator.clipboard?.writeText(source.textContent);
});

// A button that cannot be used now says why.
document.addEventListener("click", event => {
  const button = event.target.closest("[aria-disabled]");
  if (button) document.getElementById("notice").textContent = button.title;
});

// The second click of a double click would press the button that the next page has in this place.
document.addEventListener("click", event => {
  if (event.detail > 1 && event.target.closest("form[method=post] button")) event.preventDefault();
});

// Pasted names often end with a blank. A value that the page itself has filled in stays exact.
document.addEventListener("submit", event => {
  if (!event.target.matches(".filters")) return;
  for (const field of event.target.querySelectorAll("input")) {
    if (field.value !== field.defaultValue) field.value = field.value.trim();
  }
});

// An answer must not stay below another question.
const simulation = document.getElementById("what-if-answer");
for (const [name, text] of [["input", ""], ["htmx:before:request", ""], ["htmx:error", "The monitor did not answer. Try again."]]) {
  simulation?.closest("section").addEventListener(name, () => simulation.textContent = text);
}

// A graph opens at its failure, or at the first job that has not succeeded.
const current = document.querySelector(".graph .is-current");
if (current) {
  const graph = current.closest(".graph");
  const [node, frame] = [current, graph].map(element => element.getBoundingClientRect());
  graph.scrollBy(node.x - frame.x - (frame.width - node.width) / 2, node.y - frame.y - (frame.height - node.height) / 2);
}

// A form with `data-confirm` asks first. The answer sends the form as it was then, whatever live updates do meanwhile.
document.addEventListener("submit", event => {
  const {target: form, submitter} = event;
  const question = submitter?.dataset.confirm ?? form.dataset.confirm;
  if (!question) return;
  event.preventDefault();
  event.stopPropagation();
  const fields = new FormData(form, submitter);
  const label = (submitter ?? form.querySelector("button")).textContent;
  const copy = create("form", {method: "post", action: submitter?.getAttribute("formaction") ?? form.getAttribute("action")},
    ...[...fields].map(([name, value]) => create("input", {type: "hidden", name, value})),
    create("button", {formMethod: "dialog", textContent: "No, go back"}),
    create("button", {className: "main", textContent: `Yes, ${label[0].toLowerCase()}${label.slice(1)}`}),
  );
  const count = fields.getAll("job").length;
  const text = count ? question.replace("{ticked}", `${count} ticked ${count === 1 ? "job" : "jobs"}`) : question;
  const dialog = create("dialog", {}, create("p", {textContent: text}), copy);
  dialog.addEventListener("close", () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
}, true);

// The history of a browser must not bring back a question that was answered.
addEventListener("pagehide", () => document.querySelector("dialog")?.remove());

// The browser stores no response, so going back to that of a refused form would need the POST again.
// As a plain address, it shows the form. If the outcome is unknown, a reload must repeat the POST with its key.
if (document.querySelector("form[data-refused]")) history.replaceState(null, "", location.href);

function create(tag, properties, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children);
  return element;
}

// A bulk action whose request got no usable response offers to continue.
document.addEventListener("htmx:finally:request", event => {
  if (event.target.id === "next-jobs" && event.target.isConnected) event.target.closest("#progress").className = "is-done is-cut";
});
