// History view: lists and compares the retained versions of a key, including deletions. A restore opens the editor.

import { mayWrite } from './account.js';
import { get } from './api.js';
import { readable } from './bytes.js';
import { loader } from './current.js';
import { button, fill, h, link } from './dom.js';
import { briefDiff, showDiff } from './diff.js';
import { comparable, crumbs, compactionNote, preview, when } from './kv.js';

const PAGE = 25;
/** Live updates extend a held list up to this length. */
const MAX_HELD = 200;

const textOf = change => (change?.event.type === 'put' ? comparable(change.event.kv) : undefined);

/** `#/history/KEY` */
export function history(path) {
  /** Newest first: {revision, time, user, event}. */
  let changes = [];
  /** The last change of the key. A held list can lack it. */
  let latest;
  /** Revisions that are compared. */
  let older;
  let newer;
  /** Live updates keep the listed versions after the user selects versions or loads older versions. */
  let isHeld = false;
  /** The revision before which the list continues. */
  let end;
  const updates = h('div');
  const list = h('ol', { class: 'versions' });
  const more = h('div');
  const difference = h('div');

  async function read(before) {
    const page = await get(`v1/changes?key=${path}&limit=${PAGE}${before ? `&before=${before}` : ''}`);
    return { found: page.changes.map(change => ({ ...change, event: change.events[0] })), next: page.next };
  }

  const load = loader(async () => {
    const { found, next } = await read();
    [latest] = found;
    if (isHeld) {
      const known = found.findIndex(change => change.revision === changes[0].revision);
      if (known >= 0 && changes.length < MAX_HELD) changes = [...found.slice(0, known), ...changes];
    } else {
      [changes, end] = [found, next];
      [newer, older] = [changes[0]?.revision, changes[1]?.revision];
    }
    show();
  });

  const loadOlder = loader(async () => {
    const before = end;
    if (!before) return;
    const { found, next } = await read(before);
    // A live update has replaced the list that this page would continue.
    if (before !== end) return void loadOlder();
    [changes, end, isHeld] = [[...changes, ...found], next, true];
    show();
  }, 'Older versions are missing');

  function release() {
    isHeld = false;
    return load();
  }

  function show() {
    fill(updates, latest?.revision !== changes[0]?.revision && h('p', { class: 'notice' }, 'The key has changed since this list. ', button('Show newer versions', release)));
    fill(list, changes.length > 1 && h('li', { class: 'who' }, h('span', {}, 'from'), h('span', {}, 'to'), 'versions to compare'), changes.map(row));
    if (end) fill(more, button('Older versions', loadOlder));
    else fill(more, changes.length === 0 && h('p', {}, 'The history has no versions of this key.'), compactionNote());
    compare();
  }

  function row(change, at) {
    const isDeleted = change.event.type === 'delete';
    const isNow = change.revision === latest?.revision;
    const [value, before] = [textOf(change), textOf(changes[at + 1])];
    const choose = which => h('input', {
      type: 'radio', name: which, 'aria-label': `${which}: revision ${change.revision}`, checked: (which === 'before' ? older : newer) === change.revision,
      onchange: () => {
        isHeld = true;
        if (which === 'before') older = change.revision;
        else newer = change.revision;
        compare();
      },
    });
    return h('li', {}, changes.length > 1 && [choose('before'), choose('after')],
      h('div', {}, h('div', { class: 'who' }, when(change), isNow && ' · current', ' · ', isDeleted ? 'deleted' : link('full value', `#/value/${path}${isNow ? '' : `?revision=${change.revision}`}`)),
        before !== undefined && !isDeleted ? briefDiff(before, value) : h('div', { class: 'mono preview' }, isDeleted ? '' : preview(change.event.kv) || '(empty)')),
      !isDeleted && value !== textOf(latest) && mayWrite(path) && link('Restore', `#/edit/${path}?from=${change.revision}`, { class: 'button' }));
  }

  const textAt = revision => textOf(changes.find(change => change.revision === revision));

  function compare() {
    if (changes.length < 2) return fill(difference);
    fill(difference, h('h2', {}, `From revision ${older} to ${newer}`), showDiff(textAt(older), textAt(newer)));
  }

  load();
  return {
    title: `History of ${readable(path)}`,
    node: [crumbs(path), h('div', { class: 'actions' }, link('Value', `#/value/${path}`, { class: 'button' })),
      updates, difference, h('h2', {}, 'Versions'), list, more],
    path,
    changed: keys => (!keys || keys.has(path)) && load(),
  };
}
