// DOM and browser helpers. All elements are created with `h`, so stored data is never parsed as HTML.

const SVG = new Set(['svg', 'g', 'path', 'polyline', 'line', 'text', 'rect']);

/**
 * Creates an element with attributes, listeners (`onclick`) and children. Null, undefined and false are omitted.
 * @param {string} tag
 * @param {Object<string, any>} [props]
 * @returns {any}
 */
export function h(tag, props, ...children) {
  /** @type {any} */
  const node = SVG.has(tag) ? document.createElementNS('http://www.w3.org/2000/svg', tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(props ?? {})) {
    if (name.startsWith('on')) node.addEventListener(name.slice(2), value);
    else if (name === 'value') node.value = value;
    else if (value !== null && value !== undefined && value !== false) node.setAttribute(name, value === true ? '' : value);
  }
  node.append(...present(children));
  return node;
}

const present = children => children.flat(Infinity).filter(child => child !== null && child !== undefined && child !== false);

/** Replaces the children of an element and preserves the focus. */
export function fill(node, ...children) {
  const focused = node.contains(document.activeElement) ? document.activeElement : undefined;
  node.replaceChildren(...present(children));
  refocus(focused);
}

/** Focuses an element, or its replacement with the same text, label and target. */
function refocus(element) {
  if (!element || element === document.body) return;
  const signature = ({ href, textContent, ariaLabel }) => [href, textContent, ariaLabel].join();
  const [at] = element.isConnected ? [element] : [...document.querySelectorAll(element.localName)].filter(other => signature(other) === signature(element));
  at?.focus({ preventScroll: true });
}

export const button = (text, onclick, props) => h('button', { type: 'button', onclick, ...props }, text);
export const link = (text, href, props) => h('a', { href, ...props }, text);

const notifications = h('div', { class: 'notifications' });
const spoken = h('div', { class: 'hidden', 'aria-live': 'polite' });
document.body.append(notifications, spoken);

/** Shows a notification with optional actions. */
export function notify(text, ...actions) {
  const close = () => note.remove();
  const note = h('div', {}, h('span', {}, text), ...actions, button('×', close, { 'aria-label': 'Dismiss', class: 'quiet' }));
  for (const action of actions) action.addEventListener('click', close);
  fill(notifications, note);
  announce(text);
  setTimeout(close, actions.length ? 60000 : 8000);
}

let waiting = '';
let spokenAt = 0;

/** Announces the latest message to screen readers, at most every five seconds. */
export function announce(text) {
  const isQueued = waiting !== '';
  waiting = text;
  if (isQueued) return;
  setTimeout(() => {
    spoken.textContent = waiting;
    waiting = '';
    spokenAt = Date.now();
  }, Math.max(0, spokenAt + 5000 - Date.now()));
}

/**
 * Shows a confirmation dialog, then restores the focus. If `typed` is set, the user must enter that text to confirm.
 * @param {{title: string, body: any, yes?: string, no?: string, typed?: string, danger?: boolean}} question
 * @returns {Promise<boolean>}
 */
export function ask({ title, body, yes, no = 'Cancel', typed, danger }) {
  const before = document.activeElement;
  return new Promise(resolve => {
    const confirm = h('button', { value: 'yes', class: danger ? 'danger' : 'primary', disabled: typed !== undefined }, yes);
    const check = event => (confirm.disabled = event.target.value !== typed);
    const input = typed !== undefined && h('input', { oninput: check, autocomplete: 'off', spellcheck: 'false', class: 'mono' });
    const dialog = h('dialog', { 'aria-labelledby': 'question' },
      h('form', { method: 'dialog' },
        h('h2', { id: 'question' }, title),
        body,
        input && h('label', {}, 'Type ', h('strong', { class: 'key' }, typed), ' to confirm', input),
        h('div', { class: 'actions' }, yes && confirm, h('button', { value: 'no', formnovalidate: true, autofocus: typed === undefined }, no))));
    dialog.addEventListener('close', () => {
      dialog.remove();
      refocus(before);
      resolve(dialog.returnValue === 'yes');
    });
    document.body.append(dialog);
    dialog.showModal();
    if (input) input.focus();
  });
}

/** Copies text to the clipboard. Without TLS, `navigator.clipboard` is unavailable. */
export async function copy(text, what) {
  try {
    await navigator.clipboard.writeText(text);
  } catch {
    const area = h('textarea', { value: text, class: 'hidden' });
    const focused = /** @type {any} */ (document.activeElement);
    document.body.append(area);
    area.select();
    document.execCommand('copy');
    area.remove();
    focused?.focus();
  }
  notify(`Copied ${what}.`);
}

/** Saves bytes as a file. */
export function download(bytes, name) {
  const url = URL.createObjectURL(new Blob([bytes], { type: 'application/octet-stream' }));
  h('a', { href: url, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(url), 10000);
}

/**
 * Wraps Web Storage, which throws if site data is blocked or the quota is exceeded. Values then last until the page is reloaded.
 * Setting null removes a value.
 * @param {'localStorage' | 'sessionStorage'} area
 */
export function storage(area) {
  const written = new Map();
  const attempt = action => {
    try {
      return action(window[area]);
    } catch {
      return null;
    }
  };
  return {
    get: key => (written.has(key) ? written.get(key) : attempt(store => store.getItem(key))),
    set(key, value) {
      written.set(key, value);
      attempt(store => (value === null ? store.removeItem(key) : store.setItem(key, value)));
    },
  };
}
