// Revision view: each key of one revision with its action and diff.
//
// The API has no pages within a revision. The view therefore reads the names once, and then only the small values of the displayed page.

import { readableRanges } from './account.js';
import { get, reasonOf, status } from './api.js';
import { keyOf, moment, number, plural, readable, size } from './bytes.js';
import { loader, readEach } from './current.js';
import { showDiff } from './diff.js';
import { button, copyable, fill, h, link, pager } from './dom.js';
import { comparableBytes, readValue } from './kv.js';

const PAGE = 50;
/** Lines of each diff, until the user requests the full diff. */
const MAX_LINES = 40;
const ACTIONS = ['created', 'modified', 'deleted', 'created and deleted'];

/** @typedef {{key: string, existed: boolean, exists: boolean, events: number}} KeyChange */

/** @param {KeyChange} change */
function actionOf({ existed, exists }) {
  if (exists) return existed ? 'modified' : 'created';
  return existed ? 'deleted' : 'created and deleted';
}

/** `#/revision/N` */
export function revisionView(path) {
  const heading = h('h1', { tabindex: '-1' }, `Revision ${readable(path)}`);
  if (!/^[1-9]\d{0,14}$/.test(path)) return { title: 'Revision', node: [heading, h('p', { class: 'error' }, 'A revision is a positive number.')] };
  const revision = Number(path);
  const summary = h('div', {}, h('p', { class: 'quiet loading' }, 'Loading…'));
  const filter = h('input', { value: history.state?.filter ?? '', class: 'mono', autocomplete: 'off', spellcheck: 'false', oninput: () => turnTo(0) });
  const pages = pager(PAGE, turnTo);
  const list = h('ol', { class: 'changes' });
  const details = h('div', { hidden: true }, h('h2', {}, 'Keys'), h('div', { class: 'actions' }, h('label', { class: 'inline' }, 'Filter', filter), pages.node), list);
  /** @type {(KeyChange & {name: string})[]} */
  let changes = [];
  let rows = [];

  const load = loader(async () => {
    const found = await readRevision(revision);
    if (!found) return fill(summary, h('p', {}, await absence(revision)));
    changes = found.changes.map(change => ({ ...change, name: readable(change.key) }));
    fill(summary, describe(revision, found));
    details.hidden = false;
    turnTo(history.state?.page ?? 0);
  });

  const loadDiffs = loader(closed => readEach(rows.filter(row => !row.isLoaded), async row => {
    if (!closed.aborted && rows.includes(row)) await loadDiff(row);
  }), 'Some diffs are missing');

  /** The history entry stores the position, so that the button Back returns to it. */
  function turnTo(page) {
    if (!list.isConnected) return;
    history.replaceState({ ...history.state, page, filter: filter.value }, '');
    rows = pages.show(changes.filter(({ name }) => name.includes(filter.value)), page).map(newRow);
    fill(list, rows.map(row => row.node), rows.length === 0 && h('li', { class: 'quiet' }, 'No key contains this text.'));
    loadDiffs();
  }

  function newRow(change) {
    const body = h('div', {}, h('p', { class: 'quiet' }, '…'));
    const node = h('li', {}, h('h3', {}, h('span', { class: 'who' }, actionOf(change)), ' ', link(change.name, `#/history/${change.key}`, { class: 'key' })), body);
    return { ...change, body, node, isLoaded: false, isFull: false };
  }

  async function loadDiff(row) {
    const { key, existed, exists, body, isFull } = row;
    const more = button('Show the full diff', () => {
      Object.assign(row, { isFull: true, isLoaded: false });
      return loadDiffs();
    }, { class: 'small' });
    const valueAt = at => readValue(key, `revision=${at}&min_revision=${revision}`, isFull ? Infinity : undefined);
    try {
      const values = [existed ? await valueAt(revision - 1) : undefined, exists ? await valueAt(revision) : undefined];
      if (values.some(value => value && !value.bytes)) {
        fill(body, h('p', { class: 'quiet' }, `Large value: ${values.filter(Boolean).map(({ length }) => size(length)).join(' to ')}. `, more));
      } else {
        const [before, after] = values.map(value => value && comparableBytes(value.bytes));
        fill(body, showDiff(before, after, isFull ? {} : { most: MAX_LINES, more }));
      }
      row.isLoaded = true;
    } catch (problem) {
      fill(body, h('p', { class: 'error' }, `No diff: ${reasonOf(problem)}`));
      throw problem;
    }
  }

  load();
  // A revision never changes, but a future one can appear.
  return { title: `Revision ${revision}`, node: [heading, summary, details], changed: () => changes.length === 0 && load() };
}

/** Returns the readable changes of a revision, sorted by key, or undefined if there are none. */
async function readRevision(revision) {
  /** @type {Map<string, KeyChange>} */
  const byKey = new Map();
  let found;
  for (const range of readableRanges()) {
    const [change] = (await get(`v1/changes?${range}&before=${revision + 1}&limit=1&values=false&totals=true`)).changes;
    if (change?.revision !== revision) continue;
    found = change;
    // A transaction can change a key several times.
    for (const [key, events] of Map.groupBy(change.events, event => keyOf(event.kv))) {
      // Permissions can overlap, and the history of a single key has only its last event of a revision.
      if (byKey.get(key)?.events >= events.length) continue;
      byKey.set(key, { key, existed: events[0].kv.version !== 1, exists: events.at(-1).type === 'put', events: events.length });
    }
  }
  return found && { time: found.time, user: found.user, total: found.total_events, changes: [...byKey.keys()].sort().map(key => byKey.get(key)) };
}

/** Returns the reason why a revision has no changes. */
async function absence(revision) {
  const latest = await status();
  if (revision > latest.revision) return `This revision does not exist yet. The latest revision is ${latest.revision}.`;
  if (revision <= latest.compacted_revision) return 'The history no longer has this revision.';
  return 'This revision changed no key that you can read.';
}

/** The server omits `total` if a compaction can have deleted changes or previous values. */
function describe(revision, { time, user, total, changes }) {
  const byAction = Object.groupBy(changes, actionOf);
  const counts = ACTIONS.filter(action => byAction[action]).map(action => `${number(byAction[action].length)} ${action}`);
  const unreadable = total - changes.reduce((sum, { events }) => sum + events, 0);
  return [
    h('p', { class: 'since' }, time ? h('time', { datetime: time }, moment(time)) : 'No time was recorded', user && ` · by ${user}`),
    h('p', { class: 'facts' }, `${plural(changes.length, 'key')}: ${counts.join(', ')}`),
    unreadable > 0 && h('p', { class: 'notice' }, `This list omits ${plural(unreadable, 'change')} of keys that you cannot read.`),
    total === undefined
      ? h('p', { class: 'notice' }, 'The history was compacted. This list can be incomplete, and the revision cannot be reverted.')
      : [h('h2', {}, 'Revert'), h('p', {}, 'This command undoes the revision, unless one of its keys has changed since. With --dry-run, it writes nothing.'),
        h('div', { class: 'actions' }, copyable(`metcd revert ${revision}`))],
  ];
}
