// Apply server-sent updates in place, which preserves focus, selection and open <details> elements.
const patch = (now, next) => {
  if (now.isEqualNode(next) || now.className === "chart") return;
  if (now.nodeName !== next.nodeName || now.id !== next.id) return now.replaceWith(next);
  if (now.nodeType === Node.TEXT_NODE) return void (now.data = next.data);
  for (const { name } of [...now.attributes]) if (name !== "open" && !next.hasAttribute(name)) now.removeAttribute(name);
  for (const { name, value } of next.attributes) if (now.getAttribute(name) !== value) now.setAttribute(name, value);
  const children = [...next.childNodes], ids = new Set(children.map(child => child.id));
  for (const child of [...now.children]) if (child.id && !ids.has(child.id)) child.remove();
  const byId = new Map([...now.children].map(child => [child.id, child]));
  children.forEach((child, index) => {
    const known = child.id && byId.get(child.id), current = now.childNodes[index];
    if (known ? known !== current : !current || child.id || current.id) now.insertBefore(known || child, current ?? null);
    if (now.childNodes[index] !== child) patch(now.childNodes[index], child);
  });
  while (now.childNodes.length > children.length) now.lastChild.remove();
};

const applyUpdate = ({ sections, charts: drawn }) => {
  for (const [name, html] of Object.entries(sections)) {
    const now = document.getElementById(name), next = now.cloneNode();
    next.innerHTML = html;
    patch(now, next);
  }
  if (drawn) {
    charts.splice(0, charts.length, ...drawn);
    reserveHeights();
    draw();
  }
};

let events;
const follow = () => {
  events?.close();
  events = new EventSource(location.href);
  events.onopen = () => document.getElementById("away").hidden = true;
  events.onerror = () => {
    document.getElementById("away").hidden = false;
    if (events.readyState === EventSource.CLOSED) setTimeout(follow, 5000); // EventSource retries only network errors
  };
  events.onmessage = ({ data }) => applyUpdate(JSON.parse(data));
};
addEventListener("load", follow);
document.addEventListener("visibilitychange", () => document.hidden ? events?.close() : follow()); // pause in hidden tabs
