// Folder view: contents, recent changes and recursive deletion.

import { mayList, mayWriteAll, mayWriteIn, me, prefixesIn } from './account.js';
import { get, write } from './api.js';
import { bytesOf, field, keyOf, number, plural, readable, valueOf } from './bytes.js';
import { contents } from './contents.js';
import { ask, button, fill, h, link, notify } from './dom.js';
import { crumbs, compactionNote, when } from './kv.js';
import { serialized } from './live.js';
import { writeButton } from './writable.js';

const PAGE = 30;

/** The view of a prefix that the user cannot read completely. Links to the readable parts. */
export function restricted(path, view = 'folder') {
  const item = to => key => h('li', {}, link(readable(key), `#/${to}/${key}`, { class: 'key' }));
  const items = [...prefixesIn(path).map(item(view)), ...me.keys.filter(key => key.startsWith(path)).map(item('value'))];
  const none = me.isAnonymous ? 'Log in, or search for a prefix that the user anonymous can read.' : 'Your roles can read no keys here. An administrator can grant the permission.';
  return {
    title: path ? readable(path) : 'Keys',
    node: [path ? crumbs(path) : h('h1', { tabindex: '-1' }, 'Your keys'),
      h('p', {}, items.length ? 'Your roles can read:' : none), h('ul', { class: 'plain' }, items)],
  };
}

/** `#/folder/PREFIX`, and the start page without one. */
export function folder(path) {
  if (!mayList(path)) return restricted(path);
  const count = h('div', { class: 'facts' });
  const list = contents(path, keys => fill(count, plural(keys, 'key'), keys > 0 && [' · ', link('Size', `#/usage/${path}`)], keys === 0 && !path && welcome()));
  const updates = h('div');
  const changes = h('ol', { class: 'changes' });
  const more = h('div', {}, h('p', { class: 'quiet' }, 'Loading…'));
  /** Suspends live updates while older changes are displayed. */
  let isEarlier = false;

  async function read(before) {
    try {
      const { changes: found, next } = await get(`v1/changes?prefix=${path}&limit=${PAGE}&values=false${before ? `&before=${before}` : ''}`);
      isEarlier = Boolean(before);
      if (before) changes.append(...found.map(row));
      else fill(changes, found.map(row));
      fill(updates);
      fill(more, next ? button(`Changes before revision ${number(next)}`, () => read(next)) : [changes.childElementCount === 0 && h('p', {}, 'The history has no changes here.'), compactionNote()]);
    } catch (problem) {
      fill(more, h('p', { class: 'error' }, problem.message));
    }
  }
  const load = serialized(() => read());
  const loadAll = () => Promise.all([list.load(), load()]);

  loadAll();
  return {
    title: path ? readable(path) : 'Keys',
    node: [path ? crumbs(path) : h('h1', { tabindex: '-1' }, 'All keys'), count,
      path && mayWriteIn(path) && h('div', { class: 'actions' }, link('New key here', `#/new/${path}`, { class: 'button' }),
        mayWriteAll(path) && writeButton('Delete folder…', () => remove(path).then(loadAll), { class: 'danger' })),
      list.node, h('h2', {}, 'Recent changes'), updates, changes, more],
    path,
    changed: keys => {
      if (keys && ![...keys.keys()].some(key => key.startsWith(path))) return;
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
  return h('li', {}, h('div', { class: 'who' }, when(change)), h('ul', {}, shown, rest > 0 && h('li', {}, `and ${number(rest)} more`)));
}

function welcome() {
  const url = new URL('v1/kv/hello', document.baseURI).href;
  return h('div', { class: 'notice' }, h('p', {}, 'The store is empty. New keys appear here automatically:'),
    h('pre', {}, `curl -X PUT ${url} -d world`));
}

/** Limits per transaction: number of keys and bytes of values. */
const BATCH = 100;
const BATCH_BYTES = 2 << 20;

/** Deletes the keys that were counted for the confirmation. Keys modified since then are kept. */
async function remove(prefix) {
  const { count, revision } = await get(`v1/kv?prefix=${prefix}&count_only=true`);
  const body = h('p', {}, `${plural(count, 'key')} under `, h('strong', { class: 'key' }, readable(prefix)), '. Keys that are modified in the meantime are kept.');
  if (!await ask({ title: `Delete ${plural(count, 'key')}?`, body, yes: 'Delete', typed: readable(prefix), danger: true })) return;
  const deleted = await eachBatch(prefix, revision, false, kv => {
    const key = field('key', bytesOf(keyOf(kv)));
    return [{ ...key, target: 'mod_revision', op: '=', value: kv.mod_revision }, { delete: key }];
  }, 'Deleted');
  const undo = writeButton('Undo', () => restore(prefix, revision));
  notify(`Deleted ${number(deleted)} of ${plural(count, 'key')}.`, undo);
}

/** Restores the keys of a revision without overwriting existing keys. */
async function restore(prefix, revision) {
  const restored = await eachBatch(prefix, revision, true, kv => {
    const key = field('key', bytesOf(keyOf(kv)));
    return [{ ...key, target: 'version', op: '=', value: 0 }, { put: { ...key, ...field('value', valueOf(kv).bytes) } }];
  }, 'Restored');
  notify(`Restored ${plural(restored, 'key')} without leases.`);
}

/** Runs `[compare, operation]` for each key of a revision, in batches. If a batch fails a comparison, its keys are retried individually. */
async function eachBatch(prefix, revision, withValues, make, done) {
  let [count, after] = [0, ''];
  const run = async pairs => {
    const body = JSON.stringify({ compare: pairs.map(([compare]) => compare), then: pairs.map(([, operation]) => operation) });
    const { result } = await write('POST', 'v1/txn', { body });
    if (result.succeeded) count += pairs.length;
    else if (pairs.length > 1) for (const pair of pairs) await run([pair]);
  };
  try {
    do {
      const page = await get(`v1/kv?prefix=${prefix}&revision=${revision}&limit=${BATCH}&keys_only=${!withValues}${after}`);
      let [pairs, bytes] = [[], 0];
      for (const kv of page.kvs) {
        bytes += (kv.value ?? kv.value_base64 ?? '').length;
        pairs.push(make(kv));
        if (bytes > BATCH_BYTES) {
          await run(pairs);
          [pairs, bytes] = [[], 0];
        }
      }
      if (pairs.length) await run(pairs);
      after = page.more ? `&after=${page.next}` : '';
      notify(`${done} ${plural(count, 'key')}…`);
    } while (after);
  } catch (problem) {
    notify(`${done} ${plural(count, 'key')}, then failed: ${problem.message}`);
  }
  return count;
}
