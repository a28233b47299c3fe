// DOM and browser helpers. All elements are created with `h`, so stored data is never parsed as HTML.

import { confirms, number, visible } from './bytes.js';

const SVG = new Set(['svg', 'g', 'path', 'line', 'text', 'rect']);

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

/** Creates a button. If `act` returns a promise, further clicks are ignored until that promise settles. */
export function button(text, act, props) {
  let isBusy = false;
  async function onclick() {
    if (isBusy) return;
    isBusy = true;
    try {
      await act();
    } finally {
      isBusy = false;
    }
  }
  return h('button', { type: 'button', onclick, ...props }, text);
}

export const link = (text, href, props) => h('a', { href, ...props }, text);
export const fact = (name, value) => h('div', {}, h('dt', {}, name), h('dd', {}, value));

/**
 * Creates a table. `show(items, row, empty)` rebuilds the rows only if the items have changed, so that no button is replaced during a click.
 * A narrow screen stacks the cells and labels them with their columns.
 */
export function table(label, columns) {
  const body = h('tbody');
  const head = h('thead', {}, h('tr', {}, columns.map(title => h('th', { scope: 'col' }, title))));
  let shown;
  function show(items, row, empty) {
    const content = JSON.stringify(items);
    if (content === shown) return;
    shown = content;
    fill(body, items.length ? items.map(item => row(item)) : h('tr', {}, h('td', { colspan: columns.length, class: 'quiet' }, empty)));
    for (const cell of body.querySelectorAll('td:not([colspan])')) cell.dataset.label = columns[cell.cellIndex];
  }
  return { node: h('div', { class: 'scroll', tabindex: '0', role: 'group', 'aria-label': label }, h('table', { class: 'stacks' }, head, body)), show };
}

/**
 * Creates the controls of a list with `size` items per page. A click calls `turnTo(page)`.
 * `show(items, page)` updates the controls, and returns the items of that page, or of the last page if the list has shrunk.
 */
export function pager(size, turnTo) {
  let shown = 0;
  const [previous, next] = [button('Previous page', () => turnTo(shown - 1)), button('Next page', () => turnTo(shown + 1))];
  const position = h('span', { role: 'status' });
  const node = h('div', { class: 'actions', hidden: true }, previous, next, position);
  function show(items, page) {
    const last = Math.max(0, Math.ceil(items.length / size) - 1);
    shown = Math.min(page, last);
    [node.hidden, previous.disabled, next.disabled] = [last === 0, shown === 0, shown === last];
    const text = `${number(shown * size + 1)} to ${number(Math.min(items.length, (shown + 1) * size))} of ${number(items.length)}`;
    if (position.textContent !== text) position.textContent = text;
    return items.slice(shown * size, (shown + 1) * size);
  }
  return { node, show };
}

const notifications = h('div', { class: 'notifications' });
const spoken = h('div', { class: 'hidden', 'aria-live': 'polite' });
/** The parent of each element that can show data of a login. */
export const root = h('div', { class: 'root' }, notifications, spoken);
document.body.append(root);

/** The notification that the next one replaces. */
let temporary;

/** Shows a notification. Each action closes it. */
function showNote(props, content, actions) {
  const close = () => note.remove();
  const note = h('div', props, content, ...actions, button('×', close, { 'aria-label': 'Dismiss', class: 'quiet' }));
  for (const action of actions) action.addEventListener('click', close);
  temporary?.remove();
  notifications.prepend(note);
  return note;
}

/** Shows a temporary notification. One with actions, such as Undo, stays for a minute and is never replaced. */
export function notify(text, ...actions) {
  const note = showNote({}, h('span', {}, text), actions);
  if (actions.length === 0) temporary = note;
  announce(text);
  setTimeout(() => note.remove(), actions.length ? 60000 : 8000);
}

/**
 * Shows a notification until `work` settles.
 * @param {string} text
 * @param {Promise<any>} work
 */
export function notifyDuring(text, work) {
  const note = showNote({}, h('span', {}, text), []);
  announce(text);
  return work.finally(() => note.remove());
}

/** Shows an incomplete result until the user closes it. */
export function report(title, details, ...actions) {
  const content = h('div', { tabindex: '0' }, h('strong', {}, title), details);
  showNote({ class: 'report', role: 'region', 'aria-label': title }, content, actions);
  announce(title);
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
 * If `act` is set, the confirmation calls it. If it throws, the dialog shows the error and keeps the input.
 * @param {{title: string, body: any, yes?: string, no?: string, typed?: string, danger?: boolean, act?: () => Promise<any>}} question
 * @returns {Promise<boolean>}
 */
export function ask({ title, body, yes, no = 'Cancel', typed, danger, act }) {
  // An action of a closed login can still be running.
  if (!root.isConnected) return Promise.resolve(false);
  const before = document.activeElement;
  return new Promise(resolve => {
    const confirm = h('button', { value: 'yes', class: danger ? 'danger' : 'primary', disabled: typed !== undefined }, yes);
    const check = event => (confirm.disabled = !confirms(event.target.value, typed));
    const input = typed !== undefined && h('input', { oninput: check, autocomplete: 'off', spellcheck: 'false', class: 'mono' });
    const failure = h('p', { role: 'alert', class: 'error' });
    let acting;
    async function submit(event) {
      if (!act || event.submitter !== confirm) return;
      event.preventDefault();
      confirm.disabled = true;
      fill(failure);
      acting = act().then(() => true, problem => {
        if (dialog.open) fill(failure, problem.message);
        else notify(problem.message);
        return false;
      });
      if (await acting) dialog.close();
      confirm.disabled = false;
    }
    const dialog = h('dialog', { 'aria-labelledby': 'question' },
      h('form', { method: 'dialog', onsubmit: submit },
        h('h2', { id: 'question' }, title),
        body,
        input && h('label', {}, 'Type ', h('strong', { class: 'key' }, visible(typed)), ' to confirm', visible(typed).includes('␣') && ' (␣ is a space)', input),
        failure,
        h('div', { class: 'actions' }, yes && confirm, h('button', { value: 'no', formnovalidate: true, autofocus: typed === undefined }, no))));
    dialog.addEventListener('close', () => {
      dialog.remove();
      refocus(before);
      // Closing the dialog does not cancel a request in flight.
      resolve(acting ?? dialog.returnValue === 'yes');
    });
    root.append(dialog);
    dialog.showModal();
    dialog.querySelector('input, select')?.focus();
  });
}

/** Copies text to the clipboard. Without TLS, `navigator.clipboard` is unavailable. */
export async function copy(text, what) {
  try {
    await navigator.clipboard.writeText(text);
  } catch {
    const area = h('textarea', { value: text, class: 'hidden' });
    const focused = /** @type {any} */ (document.activeElement);
    // An open dialog makes the rest of the page inert.
    (document.querySelector('dialog[open]') ?? root).append(area);
    area.select();
    document.execCommand('copy');
    area.remove();
    focused?.focus();
  }
  notify(`Copied ${what}.`);
}

/** Renders a text with a button that copies it. For dialogs, which cover the notifications. */
export function copyable(text) {
  const copier = button('Copy', () => copy(text, 'the text').then(() => (copier.textContent = 'Copied')));
  return [h('pre', { class: 'value', tabindex: '0' }, text), copier];
}

/** Saves bytes as a file. */
export function download(bytes, name) {
  const url = URL.createObjectURL(new Blob([bytes], { type: 'application/octet-stream' }));
  h('a', { href: url, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(url), 10000);
}

/**
 * Wraps Web Storage, which throws if site data is blocked or the quota is exceeded. Values then last until the page is reloaded.
 * Setting null removes a value, and `clear` removes all values of the web UI.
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
    clear() {
      written.clear();
      attempt(store => Object.keys(store).filter(key => key.startsWith('metcd-')).forEach(key => store.removeItem(key)));
    },
  };
}
