// Key tree. A folder is loaded when it is opened, in pages of 200 rows, and reloaded when keys are created or deleted in it.

import { mayWriteIn, rangeNote } from './account.js';
import { get } from './api.js';
import { keyOf, nameIn, number, readable, typedPath } from './bytes.js';
import { announce, button, fill, h, link } from './dom.js';
import { readOnly } from './kv.js';
import { serialized, on } from './live.js';

const PAGE = 200;
const MAX_ROWS = 2000;

let delimiter = '/';
const list = h('div', { class: 'rows' });
const separator = h('input', { value: delimiter, size: 2, maxlength: 8, class: 'mono', 'aria-label': 'Delimiter', title: 'Delimiter' });
const hint = h('p', { class: 'quiet small' });

/** @typedef {{prefix: string, ul: HTMLElement, more: HTMLElement, loaded: number, generation: number, loading?: Promise<void>}} Folder */
/** Open folders by prefix. @type {Map<string, Folder>} */
const open = new Map();
let selected = '';
/** The top level: readable prefixes and single keys. */
let roots = { prefixes: [''], keys: [] };
const create = link('New key', '#/new/', { class: 'button' });

export const tree = h('nav', { class: 'tree', 'aria-label': 'Keys', onkeydown: move, onfocusin: event => focusable(event.target) },
  h('div', { class: 'tools' }, !readOnly && create, h('label', { class: 'small' }, 'Delimiter ', separator)),
  list, hint);

separator.addEventListener('change', () => {
  delimiter = separator.value;
  reset(roots);
});

/** Rebuilds the tree. Prefixes other than the empty prefix appear with their full names. */
export async function reset({ prefixes, keys }) {
  roots = { prefixes, keys };
  open.clear();
  fill(list);
  fill(hint, rangeNote());
  create.hidden = !mayWriteIn('');
  create.href = `#/new/${prefixes[0] ?? ''}`;
  if (prefixes[0] === '') await openFolder('', list);
  else fill(list, h('ul', {}, prefixes.map(prefix => folderRow(prefix, '')), keys.map(key => keyRow(key, ''))));
  if (prefixes[0]) await toggle(find(prefixes[0], 'folder'), true);
  await reveal(selected);
}

async function openFolder(prefix, parent) {
  const folder = { prefix, ul: h('ul'), more: h('div'), loaded: 0, generation: 0, loading: undefined };
  parent.append(folder.ul, folder.more);
  open.set(prefix, folder);
  await (folder.loading = load(folder, PAGE));
  return folder;
}

function closeFolder(prefix) {
  for (const [other, folder] of open) {
    if (!other.startsWith(prefix) || (other === prefix && !prefix)) continue;
    folder.ul.remove();
    folder.more.remove();
    open.delete(other);
  }
}

/** Loads the first `limit` rows of a folder and reuses existing rows. */
async function load(folder, limit) {
  const generation = ++folder.generation;
  const capacity = MAX_ROWS - list.querySelectorAll('li').length + folder.ul.childElementCount;
  const full = () => h('p', { class: 'quiet small' }, `${number(MAX_ROWS)} rows are shown. Close a folder, or search by prefix.`);
  if (capacity < 1) return fill(folder.more, full());
  const splits = delimiter ? `&delimiter=${typedPath(delimiter)}` : '';
  let page;
  try {
    page = await get(`v1/kv?prefix=${folder.prefix}${splits}&keys_only=true&limit=${Math.min(limit, capacity)}`);
  } catch (problem) {
    if (generation === folder.generation && !folder.loaded) fill(folder.more, h('p', { class: 'error' }, problem.message));
    return;
  }
  if (generation !== folder.generation) return;
  const rows = [...(page.folders ?? []).map(found => [keyOf(found), true]), ...page.kvs.map(kv => [keyOf(kv), false])];
  show(folder, rows);
  folder.loaded = rows.length;
  fill(folder.more, page.more && (rows.length >= capacity
    ? full()
    : button(`Show ${PAGE} more`, () => load(folder, folder.loaded + PAGE), { class: 'row quiet' })));
  if (!folder.prefix) hint.textContent = rows.length ? '' : 'No keys.';
  mark();
}

function show(folder, rows) {
  const known = new Map([...folder.ul.children].map(li => [li.dataset.path + li.dataset.kind, li]));
  const wanted = rows.map(([path, isFolder]) => [path, isFolder, path + (isFolder ? 'folder' : 'key')]);
  const keep = new Set(wanted.map(([, , id]) => id));
  for (const [id, li] of known) {
    if (keep.has(id)) continue;
    if (li.dataset.kind === 'folder') closeFolder(li.dataset.path);
    li.remove();
  }
  let at = folder.ul.firstElementChild;
  for (const [path, isFolder, id] of wanted) {
    const li = known.get(id);
    if (li && li === at) at = at.nextElementSibling;
    else folder.ul.insertBefore(li ?? (isFolder ? folderRow : keyRow)(path, folder.prefix), at);
  }
}

function keyRow(path, prefix) {
  const row = link(nameIn(path, prefix), `#/value/${path}`, { class: 'row key', tabindex: '-1' });
  return h('li', { 'data-path': path, 'data-kind': 'key' }, row);
}

function folderRow(path, prefix) {
  const li = h('li', { 'data-path': path, 'data-kind': 'folder' });
  const row = button(nameIn(path, prefix), () => toggle(li), { class: 'row key folder', 'aria-expanded': 'false', tabindex: '-1' });
  li.append(row, link('⋯', `#/folder/${path}`, { class: 'about', tabindex: '-1', 'aria-label': `Details of ${readable(path)}` }));
  return li;
}

async function toggle(li, wanted) {
  const row = li.firstElementChild;
  const isOpen = row.getAttribute('aria-expanded') === 'true';
  if (isOpen === wanted) return open.get(li.dataset.path)?.loading;
  row.setAttribute('aria-expanded', String(!isOpen));
  if (isOpen) return closeFolder(li.dataset.path);
  const folder = await openFolder(li.dataset.path, li);
  announce(`${readable(li.dataset.path)}: ${folder.loaded} rows`);
}

/** Opens the listed ancestors of a key and selects the key. */
export async function reveal(path) {
  selected = path;
  const root = find(roots.prefixes.find(prefix => path.startsWith(prefix)), 'folder');
  if (root) await toggle(root, true);
  const split = typedPath(delimiter);
  for (let at = path.indexOf(split); split && at >= 0; at = path.indexOf(split, at + split.length)) {
    const li = find(path.slice(0, at + split.length), 'folder');
    if (li && at + split.length < path.length) await toggle(li, true);
  }
  if (selected === path) mark(true);
}

const find = (path, kind) => [...list.querySelectorAll('li')].find(li => li.dataset.path === path && li.dataset.kind === kind);

function mark(scroll) {
  for (const row of list.querySelectorAll('[aria-current]')) row.removeAttribute('aria-current');
  const row = selected && (find(selected, 'key') ?? find(selected, 'folder'))?.firstElementChild;
  if (row) {
    row.setAttribute('aria-current', 'true');
    if (scroll) row.scrollIntoView({ block: 'nearest' });
  }
  if (!list.querySelector('.row[tabindex="0"]')) (row || list.querySelector('.row'))?.setAttribute('tabindex', '0');
}

/** Makes `row` the only tab stop of the tree. The arrow keys reach the other rows. */
function focusable(row) {
  if (!row.matches?.('.rows .row')) return;
  for (const other of list.querySelectorAll('.row[tabindex="0"]')) other.setAttribute('tabindex', '-1');
  row.setAttribute('tabindex', '0');
}

function move(event) {
  const row = event.target;
  if (!row.matches('.rows .row') || event.ctrlKey || event.altKey || event.metaKey) return;
  const rows = [...list.querySelectorAll('.row')];
  const at = rows.indexOf(row);
  const li = row.parentElement;
  const expanded = row.getAttribute('aria-expanded');
  let to;
  if (event.key === 'ArrowDown') to = rows[at + 1];
  else if (event.key === 'ArrowUp') to = rows[at - 1];
  else if (event.key === 'Home') to = rows[0];
  else if (event.key === 'End') to = rows.at(-1);
  else if (event.key === 'ArrowRight' && expanded === 'false') toggle(li, true);
  else if (event.key === 'ArrowRight' && expanded) to = rows[at + 1];
  else if (event.key === 'ArrowLeft' && expanded === 'true') toggle(li, false);
  else if (event.key === 'ArrowLeft') to = li.parentElement.closest('li')?.firstElementChild;
  else return;
  event.preventDefault();
  to?.focus();
}

/** The key or folder whose row has the focus. */
export function focused() {
  const li = /** @type {HTMLElement} */ (document.activeElement?.closest('.rows li'));
  return li ? { path: li.dataset.path, isFolder: li.dataset.kind === 'folder' } : undefined;
}

let changed = [];
/** Reloads the open folders whose rows may have changed. */
const refresh = serialized(async () => {
  const batches = changed;
  changed = [];
  const isAffected = ({ prefix }) => batches.some(keys => !keys || [...keys].some(([path, what]) => what !== 'put' && path.startsWith(prefix)));
  for (const folder of [...open.values()].filter(isAffected)) await load(folder, Math.max(PAGE, folder.loaded));
});
on('change', keys => {
  changed.push(keys);
  refresh();
});
