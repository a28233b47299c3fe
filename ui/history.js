// History view: lists and compares the retained versions of a key, including deletions. A restore opens the editor.

import { mayWrite } from './account.js';
import { get } from './api.js';
import { readable } from './bytes.js';
import { button, fill, h, link } from './dom.js';
import { briefDiff, showDiff } from './diff.js';
import { comparable, crumbs, compactionNote, pair, preview, when } from './kv.js';
import { serialized } from './live.js';

const PAGE = 25;

/** `#/history/KEY` */
export function history(path) {
  /** Newest first: {revision, time, user, event}. */
  let changes = [];
  /** Revisions that are compared. */
  let older;
  let newer;
  /** Suspends live updates after the user selects versions or loads older versions. */
  let isHeld = false;
  /** The revision before which the list continues. */
  let end;
  const updates = h('div');
  const list = h('ol', { class: 'versions' });
  const more = h('div');
  const difference = h('div');

  async function read(before) {
    try {
      const page = await get(`v1/changes?key=${path}&limit=${PAGE}${before ? `&before=${before}` : ''}`);
      // A live update has replaced the list that this page would continue.
      if (before && before !== end) return read(end);
      end = page.next;
      const found = page.changes.map(change => ({ ...change, event: change.events[0] }));
      changes = before ? [...changes, ...found] : found;
      if (!before) [newer, older] = [changes[0]?.revision, changes[1]?.revision];
      isHeld = Boolean(before);
      fill(updates);
      show(page);
    } catch (problem) {
      fill(more, h('p', { class: 'error' }, problem.message));
    }
  }

  function show(page) {
    fill(list, changes.length > 1 && h('li', { class: 'who' }, h('span', {}, 'from'), h('span', {}, 'to'), 'versions to compare'), changes.map(row));
    if (page.next) fill(more, button('Older versions', () => read(page.next)));
    else fill(more, changes.length === 0 && h('p', {}, 'The history has no versions of this key.'), compactionNote());
    compare();
  }

  function row(change, at) {
    const isDeleted = change.event.type === 'delete';
    const isNow = at === 0;
    const [value, before] = [textAt(change.revision), textAt(changes[at + 1]?.revision)];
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
        before !== undefined && !isDeleted ? briefDiff(...pair(before, value)) : h('div', { class: 'mono preview' }, isDeleted ? '' : preview(change.event.kv) || '(empty)')),
      !isDeleted && value !== textAt(changes[0].revision) && mayWrite(path) && link('Restore', `#/edit/${path}?from=${change.revision}`, { class: 'button' }));
  }

  const at = revision => changes.find(change => change.revision === revision);
  const textAt = revision => {
    const event = at(revision)?.event;
    return event?.type === 'put' ? comparable(event.kv) : undefined;
  };

  function compare() {
    if (changes.length < 2) return fill(difference);
    fill(difference, h('h2', {}, `From revision ${older} to ${newer}`), showDiff(...pair(textAt(older), textAt(newer))));
  }

  const load = serialized(() => read());
  load();
  return {
    title: `History of ${readable(path)}`,
    node: [crumbs(path), h('div', { class: 'actions' }, link('Value', `#/value/${path}`, { class: 'button' })),
      updates, difference, h('h2', {}, 'Versions'), list, more],
    path,
    changed: keys => {
      if (keys && !keys.has(path)) return;
      if (isHeld) fill(updates, button(keys ? 'Show newer versions' : 'Check for newer versions', load));
      else load();
    },
  };
}
