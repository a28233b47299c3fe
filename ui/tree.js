// Key tree. A folder is loaded when it is opened, in pages of 200 rows, and reloaded when keys are created or deleted in it.

import { mayWriteIn, rangeNote } from './account.js';
import { get } from './api.js';
import { keyOf, nameIn, number, readable, typedPath } from './bytes.js';
import { onReachable } from './current.js';
import { announce, button, fill, h, link } from './dom.js';
import { readOnly } from './kv.js';
import { serialized, on } from './live.js';

const PAGE = 200;
const MAX_ROWS = 2000;

let delimiter = '/';
const list = h('div', { class: 'rows' });
const separator = h('input', { value: delimiter, size: 2, maxlength: 8, class: 'mono', 'aria-label': 'Delimiter', title: 'Delimiter' });
const hint = h('p', { class: 'quiet small' });

/** @typedef {{prefix: string, ul: HTMLElement, more: HTMLElement, limit: number, loaded: number, isCut: boolean, generation: number, hasFailed?: boolean, loading?: Promise<void>}} Folder */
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

/** Whether a prefix ends with a slash or with the delimiter of the tree. The empty prefix is the top folder. */
export const isFolder = prefix => prefix === '' || prefix.endsWith('/') || (delimiter !== '' && prefix.endsWith(typedPath(delimiter)));

/** The delimiter of the folders, escaped for a query. */
export const folderDelimiter = () => typedPath(delimiter || '/');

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
  const folder = { prefix, ul: h('ul'), more: h('div'), limit: PAGE, loaded: 0, isCut: false, generation: 0 };
  parent.append(folder.ul, folder.more);
  open.set(prefix, folder);
  await load(folder);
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

/**
 * Loads the rows of a folder and reuses existing rows. Resolves when the latest load has finished.
 * @param {Folder} folder
 */
const load = folder => (folder.loading = read(folder, ++folder.generation));

/** Loads the folders that `MAX_ROWS` has cut. */
async function loadCutFolders() {
  for (const folder of [...open.values()].filter(({ isCut }) => isCut)) await load(folder);
}

async function read(folder, generation) {
  folder.hasFailed = false;
  const free = MAX_ROWS - list.querySelectorAll('li').length + folder.ul.childElementCount;
  // In a full tree, a new row must not push the existing rows out of a small folder.
  const capacity = folder.loaded ? Math.max(free, PAGE) : free;
  const full = () => h('p', { class: 'quiet small' }, `${number(MAX_ROWS)} rows are shown. Close a folder, or search by prefix.`);
  if (capacity < 1) {
    folder.isCut = true;
    return fill(folder.more, full());
  }
  const splits = delimiter ? `&delimiter=${typedPath(delimiter)}` : '';
  let page, rows, beyond;
  try {
    page = await get(`v1/kv?prefix=${folder.prefix}${splits}&keys_only=true&limit=${Math.min(folder.limit, capacity)}`);
    rows = [...(page.folders ?? []).map(found => ({ path: keyOf(found), kind: 'folder' })), ...page.kvs.map(kv => ({ path: keyOf(kv), kind: 'key' }))];
    beyond = page.more ? await selectedBeyond(folder, rows) : undefined;
  } catch (problem) {
    if (generation !== folder.generation) return;
    folder.hasFailed = true;
    fill(folder.more, h('p', { class: 'error' }, folder.loaded ? 'This list may be outdated. ' : '', problem.message),
      button('Retry', () => load(folder), { class: 'row quiet' }));
    return;
  }
  if (generation !== folder.generation) return folder.loading;
  show(folder, beyond ? [...rows, beyond] : rows);
  for (const li of folder.ul.children) li.classList.toggle('beyond', Boolean(beyond) && !li.nextSibling);
  folder.loaded = rows.length;
  folder.isCut = page.more && rows.length >= capacity;
  fill(folder.more, page.more && (folder.isCut ? full() : button(`Show ${PAGE} more`, () => {
    folder.limit = folder.loaded + PAGE;
    return load(folder);
  }, { class: 'row quiet' })));
  if (!folder.prefix) hint.textContent = rows.length ? '' : 'No keys.';
  mark();
}

/** Returns the row of a folder that is or contains the selected path, if that path is inside the folder. */
function rowToSelected({ prefix }) {
  if (selected === prefix || !selected.startsWith(prefix)) return undefined;
  const split = typedPath(delimiter);
  const at = split ? selected.indexOf(split, prefix.length) : -1;
  return at < 0 ? { path: selected, kind: 'key' } : { path: selected.slice(0, at + split.length), kind: 'folder' };
}

/** Returns the row that leads to the selected path, if it exists after `rows`. */
async function selectedBeyond(folder, rows) {
  const row = rowToSelected(folder);
  if (!row || rows.some(({ path, kind }) => path === row.path && kind === row.kind)) return undefined;
  const [first] = (await get(`v1/kv?prefix=${row.path}&keys_only=true&limit=1`)).kvs;
  return first && (row.kind === 'folder' || keyOf(first) === row.path) ? row : undefined;
}

function show(folder, rows) {
  const known = new Map([...folder.ul.children].map(li => [li.dataset.path + li.dataset.kind, li]));
  const keep = new Set(rows.map(({ path, kind }) => path + kind));
  for (const [id, li] of known) {
    if (keep.has(id)) continue;
    if (li.dataset.kind === 'folder') closeFolder(li.dataset.path);
    li.remove();
  }
  let at = folder.ul.firstElementChild;
  for (const { path, kind } of rows) {
    const li = known.get(path + kind);
    if (li && li === at) at = at.nextElementSibling;
    else folder.ul.insertBefore(li ?? (kind === 'folder' ? folderRow : keyRow)(path, folder.prefix), at);
  }
}

function keyRow(path, prefix) {
  const row = link(nameIn(path, prefix), `#/value/${path}`, { class: 'row key', tabindex: '-1' });
  return h('li', { 'data-path': path, 'data-kind': 'key' }, row);
}

function folderRow(path, prefix) {
  const li = h('li', { 'data-path': path, 'data-kind': 'folder' });
  const row = button(nameIn(path, prefix), () => void toggle(li), { class: 'row key folder', 'aria-expanded': 'false', tabindex: '-1' });
  li.append(row, link('⋯', `#/folder/${path}`, { class: 'about', tabindex: '-1', 'aria-label': `Details of ${readable(path)}` }));
  return li;
}

async function toggle(li, wanted) {
  const row = li.firstElementChild;
  const isOpen = row.getAttribute('aria-expanded') === 'true';
  if (isOpen === wanted) return open.get(li.dataset.path)?.loading;
  row.setAttribute('aria-expanded', String(!isOpen));
  if (isOpen) {
    closeFolder(li.dataset.path);
    return loadCutFolders();
  }
  const folder = await openFolder(li.dataset.path, li);
  announce(`${readable(li.dataset.path)}: ${folder.loaded} rows`);
}

/** Opens the ancestors of a key and selects the key. */
export async function reveal(path) {
  selected = path;
  const root = roots.prefixes.find(prefix => path.startsWith(prefix));
  if (root) await toggle(find(root, 'folder'), true);
  for (let folder = open.get(root); folder; ) {
    await folder.loading;
    const row = selected === path && rowToSelected(folder);
    if (!row) break;
    // The row can be new, or after the rows that are shown.
    if (!find(row.path, row.kind)) await load(folder);
    const li = find(row.path, 'folder');
    if (!li || row.path === path) break;
    await toggle(li, true);
    folder = open.get(row.path);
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
  for (const folder of [...open.values()].filter(isAffected)) await load(folder);
});
onReachable(() => [...open.values()].filter(folder => folder.hasFailed).forEach(load));
on('change', keys => {
  changed.push(keys);
  refresh();
});
