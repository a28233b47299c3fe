// Locks and elections with their holders and queues. Both use the same keys, so one table shows them.

import { mayWriteAll, prefixesIn, scopeNote } from './account.js';
import { get, pause, write } from './api.js';
import { bytesOf, decode, keyOf, number, pathIn, plural, readable, typedPath, urlOf } from './bytes.js';
import { ask, fill, h, link, notify, table } from './dom.js';
import { preview } from './kv.js';
import { serialized } from './live.js';
import { writeButton } from './writable.js';

const LIMIT = 100;
/** Waiters per lock, unless the user selects the lock. */
const FIRST_WAITERS = 5;

/** `#/locks`, `#/locks/PREFIX` */
export function locks(path) {
  const note = h('p', { class: 'facts' }, '…');
  const list = table('Locks', ['Name', 'Position', 'Value', 'Fencing token', 'Lease', 'Actions']);
  const empty = h('div');
  const prefix = h('input', { value: decode(bytesOf(path)) ?? '', class: 'mono', autocomplete: 'off', spellcheck: 'false' });
  let isOpen = true;

  const load = serialized(async () => {
    const begun = Date.now();
    if (!isOpen) return;
    try {
      const pages = await Promise.all(prefixesIn(path).map(locksIn));
      const found = pages.flatMap(page => page.locks);
      const waiting = found.reduce((sum, lock) => sum + lock.waiting, 0);
      fill(note, `${number(found.length)} held, ${plural(waiting, 'waiter')}.`, pages.some(page => page.more) && ' More locks exist: enter a longer prefix.',
        scopeNote(path) && ` ${scopeNote(path)}`);
      list.show(found, lock => rows(lock, found.length === 1 ? Infinity : FIRST_WAITERS));
      list.node.hidden = !found.length;
      if (found.length) fill(empty);
      else if (!empty.firstChild) fill(empty, example(pages.length > 0));
    } catch (problem) {
      fill(note, h('span', { class: 'error' }, problem.message));
    }
    // The list reads all leases, so a slow list is repeated less often.
    await pause(Math.min(30000, 500 + 10 * (Date.now() - begun)));
  });

  function rows(lock, most) {
    const name = pathIn(lock, 'name');
    const waiters = lock.waiters.slice(0, most);
    const rest = lock.waiting - waiters.length;
    const only = text => link(text, `#/locks/${name}/`);
    const row = (entry, at) => h('tr', { class: at > 0 && 'waiter' },
      h('th', { scope: 'row', class: 'key' }, at === 0 ? only(readable(name)) : h('span', { class: 'hidden' }, readable(name))),
      h('td', {}, at === 0 ? h('strong', {}, 'holder') : `waiter ${at}`), h('td', {}, link(describe(entry), `#/value/${keyOf(entry)}`, { class: 'key' })),
      h('td', {}, String(entry.fencing_token)), h('td', {}, entry.lease ? link(entry.lease, `#/leases/${entry.lease}`) : 'none'),
      h('td', {}, mayWriteAll(`${name}/`) && writeButton(at === 0 ? 'Release…' : 'Remove…', () => evict(name, entry, at === 0),
        { class: 'danger', 'aria-label': `${at === 0 ? 'Release…' : `Remove… waiter ${at} of`} ${readable(name)}` })));
    return [[lock.holder, ...waiters].map(row), rest > 0 && h('tr', { class: 'waiter' }, h('td'), h('td', { colspan: 5 }, only(`and ${number(rest)} more`)))];
  }

  /** The fencing token selects the entry, so a later holder is never affected. */
  async function evict(name, entry, holds) {
    const body = h('p', {}, h('span', { class: 'key' }, describe(entry)),
      holds ? ' loses the lock, and the next waiter gets it. The old holder can keep working until it notices. Only its fenced writes are rejected.' : ' loses its position in the queue.');
    const act = () => write('DELETE', `${urlOf(name, 'v1/locks/')}?fencing_token=${entry.fencing_token}`, { signal: AbortSignal.timeout(15000) }).catch(problem => {
      if (problem.code !== 'lock_lost') throw problem;
      throw new Error(`This client no longer ${holds ? 'holds' : 'waits for'} the lock. Nothing was changed.`);
    });
    const yes = holds ? 'Release' : 'Remove';
    if (await ask({ title: holds ? `Release ${readable(name)}?` : `Remove a waiter of ${readable(name)}?`, body, yes, danger: true, act })) notify(`${yes}d.`);
    load();
  }

  const filter = event => {
    event.preventDefault();
    if (typedPath(prefix.value) === path) load();
    else location.hash = `#/locks/${typedPath(prefix.value)}`;
  };
  load();
  return {
    title: 'Locks',
    node: [h('h1', { tabindex: '-1' }, 'Locks and elections'),
      h('form', { class: 'actions', onsubmit: filter }, h('label', { class: 'inline' }, 'Prefix', prefix), h('button', {}, 'Filter')), note, list.node, empty,
      h('p', { class: 'quiet small' }, 'The holder of an election is its leader. Waiters get the lock in this order.')],
    changed: keys => (!keys || [...keys.keys()].some(key => key.startsWith(path))) && load(),
    close: () => (isOpen = false),
  };

  function example(mayRead) {
    if (!mayRead) return h('p', {}, 'Your roles cannot read this prefix.');
    if (path) return h('p', {}, 'No lock matches the prefix ', h('span', { class: 'key' }, readable(path)), '. ', link('All locks', '#/locks'));
    return h('div', { class: 'notice' }, h('p', {}, 'No lock is held. New locks appear here automatically:'),
      h('pre', {}, 'metcd lock demo -- sleep 60'));
  }
}

/** Lists the locks whose keys have a prefix. The keys of the lock `a` have the prefix `a/`, but its name has not. */
async function locksIn(prefix) {
  const [page, own] = await Promise.all([get(`v1/locks?prefix=${prefix}&limit=${LIMIT}`), /[^/]\/$/.test(prefix) && get(urlOf(prefix.slice(0, -1), 'v1/locks/'))]);
  return own?.holder ? { ...page, locks: [own, ...page.locks] } : page;
}

/** Returns the value of an entry in one line. `metcd lock` writes the host, the process ID and the time. */
function describe(entry) {
  try {
    const { host, pid, since } = JSON.parse(entry.value);
    if (typeof host === 'string' && typeof pid === 'number') return `${host}, process ${pid}${Date.parse(since) ? `, since ${new Date(since).toLocaleString()}` : ''}`;
  } catch {
    // Any other value is shown as it is.
  }
  return preview({ value: '', ...entry }) || '(no value)';
}
