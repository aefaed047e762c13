// Keeps the page up to date: the scheduler sends the sections that have changed, as HTML that it has escaped.

const live = document.getElementById("live");
const parser = new DOMParser();
let losing = null;

/** Makes one element's content equal to another's. What is equal stays, and with it the focus and what is selected. */
function update(old, fresh) {
  const [before, after] = [[...old.childNodes], [...fresh.childNodes]];
  after.forEach((node, place) => {
    const same = before[place];
    if (!same) {
      old.append(node);
    } else if (same.nodeType !== node.nodeType || same.nodeName !== node.nodeName) {
      same.replaceWith(node);
    } else if (node.nodeType !== Node.ELEMENT_NODE) {
      if (same.data !== node.data) same.data = node.data;
    } else {
      for (const { name } of [...same.attributes]) if (!node.hasAttribute(name)) same.removeAttribute(name);
      for (const { name, value } of node.attributes) {
        if (same.getAttribute(name) !== value) same.setAttribute(name, value);
      }
      update(same, node);
    }
  });
  before.slice(after.length).forEach((node) => node.remove());
}

function connect() {
  const events = new EventSource("events");
  events.onopen = () => say(true);
  events.onmessage = ({ data }) => {
    for (const [name, html] of Object.entries(JSON.parse(data))) {
      update(document.querySelector(`[data-live="${name}"]`), parser.parseFromString(html, "text/html").body);
    }
  };
  events.onerror = () => {
    say(false);
    // The browser tries again by itself, but not where it was refused: who has been signed out must sign in.
    if (events.readyState === EventSource.CLOSED) setTimeout(reload, 3000);
  };
}

async function reload() {
  const answer = await fetch(".").catch(() => null);
  if (answer && answer.status < 500) location.reload();
  else setTimeout(reload, 3000);
}

/** Says that the page is live; or that it is not, unless it is again soon: a stream ends now and then, by design. */
function say(isLive) {
  if (isLive) {
    clearTimeout(losing);
    losing = null;
    show("Live", true);
  } else {
    losing ??= setTimeout(show, 5000, "Connection lost; trying again", false);
  }
}

function show(text, isLive) {
  if (live.textContent !== text) live.textContent = text;
  live.classList.toggle("lost", !isLive);
}

connect();
