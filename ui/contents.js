// The subfolders and keys of a folder, with a preview of each value.
//
// A list with values can have 16 MiB. The names are therefore listed first, and only small values that have changed are downloaded.

import { get } from './api.js';
import { decode, keyOf, nameIn, size } from './bytes.js';
import { loader, readEach } from './current.js';
import { button, fill, h, link } from './dom.js';
import { previewText, readValue } from './kv.js';
import { folderDelimiter } from './tree.js';

const PAGE = 50;
const MAX_ROWS = 500;

const note = text => h('i', { class: 'quiet' }, text);

/** Returns the table of a prefix. `load()` updates it, and passes the number of keys at all levels to `counted`. */
export function contents(prefix, counted) {
  const body = h('tbody');
  const table = h('table', { class: 'contents', 'aria-label': 'Contents', hidden: true },
    h('thead', {}, h('tr', {}, ['Name', 'Value'].map(title => h('th', { scope: 'col' }, title)))), body);
  const more = button(`Show ${PAGE} more`, showMore, { hidden: true });
  const footer = h('p', {}, h('i', { class: 'quiet loading' }, 'Loading…'));
  let rows = new Map();
  let limit = PAGE;

  /** Lists from the first key, because a page token would fix the revision and expire at a compaction. */
  const load = loader(async () => {
    show(await get(`v1/kv?prefix=${prefix}&delimiter=${folderDelimiter()}&keys_only=true&limit=${limit}`));
    loadValues();
  });

  function showMore() {
    limit = Math.min(limit + PAGE, MAX_ROWS);
    load();
  }

  function show(page) {
    rows = new Map([...page.folders ?? [], ...page.kvs].map(entry => {
      const path = keyOf(entry);
      const row = rows.get(path) ?? newRow(path, prefix, entry.mod_revision === undefined);
      row.revision = entry.mod_revision;
      return [path, row];
    }));
    const nodes = [...rows.values()].map(row => row.node);
    // Replacing unchanged rows would interrupt a click or a selection.
    if (nodes.length !== body.children.length || nodes.some((node, at) => node !== body.children[at])) fill(body, nodes);
    table.hidden = rows.size === 0;
    more.hidden = !page.more || rows.size >= MAX_ROWS;
    fill(footer, page.more && more.hidden && `${MAX_ROWS} rows are shown. Search by prefix to see the other keys.`);
    counted(page.count);
  }

  const loadValues = loader(closed => readEach([...rows.values()].filter(row => row.revision !== row.shownRevision), async row => {
    if (!closed.aborted) await loadValue(row);
  }), 'Some values are missing');

  return { node: [table, more, footer], load };
}

function newRow(path, prefix, isFolder) {
  // A prefix from the search can end within a name.
  const name = nameIn(path, prefix.replace(/[^/]*$/, ''));
  const cell = h('td', {}, note(isFolder ? 'folder' : '…'));
  return { path, cell, node: h('tr', {}, h('th', { scope: 'row' }, link(name, `#/${isFolder ? 'folder' : 'value'}/${path}`, { class: 'key' })), cell) };
}

async function loadValue(row) {
  const { path, cell, revision } = row;
  try {
    fill(cell, await previewOf(path, revision));
    row.shownRevision = revision;
  } catch (problem) {
    fill(cell, note('not loaded'));
    // The next list omits a deleted key.
    if (problem.status !== 404) throw problem;
  }
}

async function previewOf(path, revision) {
  const { length, bytes } = await readValue(path, `min_revision=${revision}`);
  if (!bytes) return note(`large value, ${size(length)}`);
  const text = decode(bytes);
  if (text === undefined) return note(`binary, ${size(length)}`);
  return text === '' ? note('(empty)') : h('span', { class: 'key' }, previewText(text));
}
