// The subfolders and keys of a folder, with a preview of each value.
//
// A list with values can have 16 MiB. The names are therefore listed first, and only small values that have changed are downloaded.

import { get, readLocal } from './api.js';
import { decode, keyOf, nameIn, size, urlOf } from './bytes.js';
import { button, fill, h, link } from './dom.js';
import { serialized } from './live.js';

const PAGE = 50;
const MAX_ROWS = 500;
const MAX_VALUE_BYTES = 64 << 10;
const PREVIEW_LENGTH = 120;
/** Without TLS, a browser opens six connections. The watch, the status and the lists need the rest. */
const PARALLEL_READS = 3;

const note = text => h('i', { class: 'quiet' }, text);

/** Returns the table of a prefix. `load()` updates it, and passes the number of keys at all levels to `counted`. */
export function contents(prefix, counted) {
  const body = h('tbody');
  const table = h('table', { class: 'contents', 'aria-label': 'Contents', hidden: true },
    h('thead', {}, h('tr', {}, ['Name', 'Value'].map(title => h('th', { scope: 'col' }, title)))), body);
  const more = button(`Show ${PAGE} more`, showMore, { hidden: true });
  const footer = h('p', {}, note('Loading…'));
  let rows = new Map();
  let limit = PAGE;

  /** Lists from the first key, because a page token would fix the revision and expire at a compaction. */
  const load = serialized(async () => {
    try {
      show(await get(`v1/kv?prefix=${prefix}&delimiter=/&keys_only=true&limit=${limit}`));
      loadValues();
    } catch (problem) {
      fill(footer, h('span', { class: 'error' }, problem.message));
    }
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

  const loadValues = serialized(() => {
    const queue = [...rows.values()].filter(row => row.revision !== row.shownRevision);
    return Promise.all(Array.from({ length: PARALLEL_READS }, async () => {
      while (queue.length && table.isConnected) await loadValue(queue.shift());
    }));
  });

  return { node: [table, more, footer], load };
}

function newRow(path, prefix, isFolder) {
  // A prefix from the search can end within a name.
  const name = nameIn(path, prefix.replace(/[^/]*$/, ''));
  const cell = h('td', {}, note(isFolder ? 'folder' : '…'));
  return { path, cell, node: h('tr', {}, h('th', { scope: 'row' }, link(name, `#/${isFolder ? 'folder' : 'value'}/${path}`, { class: 'key' })), cell) };
}

/** After a failure, the next update of the list retries. */
async function loadValue(row) {
  const { path, cell, revision } = row;
  try {
    fill(cell, await previewOf(path, revision));
    row.shownRevision = revision;
  } catch {
    fill(cell, note('not loaded'));
  }
}

async function previewOf(path, revision) {
  // Behind a load balancer, the responding member can lag behind the list.
  const url = `${urlOf(path)}?raw=true&min_revision=${revision}`;
  const length = Number((await readLocal('HEAD', url)).headers.get('Content-Length'));
  if (length > MAX_VALUE_BYTES) return note(`large value, ${size(length)}`);
  const bytes = await (await readLocal('GET', url)).arrayBuffer();
  const text = decode(bytes)?.replace(/\s+/g, ' ');
  if (text === undefined || /\p{Cc}/u.test(text)) return note(`binary, ${size(bytes.byteLength)}`);
  if (text === '') return note('(empty)');
  return h('span', { class: 'key' }, text.slice(0, PREVIEW_LENGTH), text.length > PREVIEW_LENGTH && '…');
}
