// Folder view: contents and recent changes.

import { mayList, mayWriteAll, mayWriteIn, me, prefixesIn, rangeNote } from './account.js';
import { get } from './api.js';
import { keyOf, number, plural, readable } from './bytes.js';
import { contents } from './contents.js';
import { loader } from './current.js';
import { deleteFolder } from './deletion.js';
import { button, fill, h, link } from './dom.js';
import { crumbs, compactionNote, when } from './kv.js';
import { touches } from './live.js';
import { isFolder } from './tree.js';
import { writeButton } from './writable.js';

const PAGE = 30;

/** The view of a prefix that the user cannot read completely. Links to the readable parts. */
export function restricted(path, view = 'folder') {
  const item = to => key => h('li', {}, link(readable(key), `#/${to}/${key}`, { class: 'key' }));
  const items = [...prefixesIn(path).map(item(view)), ...me.keys.filter(key => key.startsWith(path)).map(item('value'))];
  const none = me.isAnonymous ? 'Log in, or search for a prefix that the user anonymous can read.' : 'Your roles can read no keys here. An administrator can grant the permission.';
  const heading = view === 'usage' ? 'Usage of your keys' : 'Your keys';
  return {
    title: path ? readable(path) : heading,
    node: [path ? crumbs(path) : h('h1', { tabindex: '-1' }, heading),
      h('p', {}, items.length ? 'Your roles can read:' : none), h('ul', { class: 'plain' }, items), h('p', {}, rangeNote())],
  };
}

/** `#/folder/PREFIX`, and the start page without one. */
export function folder(path) {
  if (!mayList(path)) return restricted(path);
  const count = h('div', { class: 'facts' });
  const list = contents(path, keys => fill(count, plural(keys, 'key'), !isFolder(path) && ' with this prefix, which is not a folder', keys > 0 && [' · ', link('Size', `#/usage/${path}`)], keys === 0 && !path && welcome()));
  const updates = h('div');
  const changes = h('ol', { class: 'changes' });
  const more = h('div', {}, h('p', { class: 'quiet loading' }, 'Loading…'));
  /** Suspends live updates while older changes are displayed. */
  let isEarlier = false;
  /** The revision before which the list continues. */
  let end;

  async function read(before) {
    const { changes: found, next } = await get(`v1/changes?prefix=${path}&limit=${PAGE}&values=false${before ? `&before=${before}` : ''}`);
    // A live update has replaced the list that this page would continue.
    if (before && before !== end) return read(end);
    end = next;
    isEarlier = Boolean(before);
    if (before) changes.append(...found.map(row));
    else fill(changes, found.map(row));
    if (!before) fill(updates);
    fill(more, next ? button(`Changes before revision ${number(next)}`, loadEarlier) : [changes.childElementCount === 0 && h('p', {}, 'The history has no changes here.'), compactionNote()]);
  }
  const load = loader(() => read());
  const loadEarlier = loader(() => read(end), 'Older changes are missing');
  const loadAll = () => Promise.all([list.load(), load()]);

  async function remove() {
    await deleteFolder(path);
    loadAll();
  }

  loadAll();
  return {
    title: path ? readable(path) : 'Keys',
    node: [path ? crumbs(path) : h('h1', { tabindex: '-1' }, 'All keys'), count,
      path && mayWriteIn(path) && h('div', { class: 'actions' }, link('New key here', `#/new/${path}`, { class: 'button' }),
        mayWriteAll(path) && writeButton(isFolder(path) ? 'Delete folder…' : 'Delete prefix…', remove, { class: 'danger' })),
      list.node, h('h2', {}, 'Recent changes'), updates, changes, more],
    path,
    changed: keys => {
      if (!touches(keys, path)) return;
      list.load();
      if (isEarlier) fill(updates, button('Load newer changes', load));
      else load();
    },
  };
}

function row(change) {
  const shown = change.events.slice(0, 5).map(event => {
    const key = keyOf(event.kv);
    return h('li', {}, event.type === 'delete' ? 'deleted ' : event.kv.version === 1 && 'new ', link(readable(key), `#/history/${key}`, { class: 'key' }));
  });
  const rest = change.events.length - shown.length;
  return h('li', {}, h('div', { class: 'who' }, when(change)), h('ul', {}, shown, rest > 0 && h('li', {}, link(`and ${number(rest)} more`, `#/revision/${change.revision}`))));
}

function welcome() {
  const url = new URL('v1/kv/hello', document.baseURI).href;
  return h('div', { class: 'notice' }, h('p', {}, 'The store is empty. New keys appear here automatically:'),
    h('pre', {}, `curl -X PUT ${url} -d world`));
}
