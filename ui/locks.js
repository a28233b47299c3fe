// Locks and elections with their holders and queues. Both use the same keys, so one table shows them.

import { mayWriteAll, prefixesIn, scopeNote } from './account.js';
import { get, write } from './api.js';
import { bytesOf, decode, keyOf, number, pathIn, plural, readable, typedPath, urlOf } from './bytes.js';
import { loader } from './current.js';
import { ask, fill, h, link, notify, pager, table } from './dom.js';
import { preview } from './kv.js';
import { touches } from './live.js';
import { writeButton } from './writable.js';

const LIMIT = 100;
/** Waiters per lock, unless the user selects the lock. */
const FIRST_WAITERS = 5;
/** Waiters per page of the selected lock. The API reports at most this many. */
const PAGE = 100;

/** `#/locks`, `#/locks/PREFIX` */
export function locks(path) {
  const note = h('p', { class: 'facts' }, h('span', { class: 'loading' }, '…'));
  const list = table('Locks', ['Name', 'Position', 'Value', 'Fencing token', 'Lease', 'Actions']);
  const empty = h('div');
  const prefix = h('input', { value: decode(bytesOf(path)) ?? '', class: 'mono', autocomplete: 'off', spellcheck: 'false' });
  const pages = pager(PAGE, turnTo);
  let page = 0;

  const load = loader(async () => {
    const lists = await Promise.all(prefixesIn(path).map(locksIn));
    const found = lists.flatMap(({ locks }) => locks);
    const selected = found.length === 1 ? found[0] : found.find(lock => `${pathIn(lock, 'name')}/` === path);
    const queue = pages.show(selected ? await allWaiters(selected) : [], page);
    const waiting = found.reduce((sum, lock) => sum + lock.waiting, 0);
    fill(note, `${number(found.length)} held, ${plural(waiting, 'waiter')}.`, lists.some(({ more }) => more) && ' More locks exist: enter a longer prefix.',
      scopeNote(path) && ` ${scopeNote(path)}`);
    list.show(found.map(lock => ({ ...lock, isSelected: lock === selected, waiters: lock === selected ? queue : numbered(lock.waiters.slice(0, FIRST_WAITERS)) })), rows);
    list.node.hidden = !found.length;
    if (found.length) fill(empty);
    else if (!empty.firstChild) fill(empty, example(lists.length > 0));
  });

  function turnTo(wanted) {
    page = wanted;
    return load();
  }

  function rows(lock) {
    const name = pathIn(lock, 'name');
    const rest = lock.isSelected ? 0 : lock.waiting - lock.waiters.length;
    const only = text => link(text, `#/locks/${name}/`);
    const row = (entry, at) => h('tr', { class: at > 0 && 'waiter' },
      h('th', { scope: 'row', class: 'key' }, at === 0 ? only(readable(name)) : h('span', { class: 'hidden' }, readable(name))),
      h('td', {}, at === 0 ? h('strong', {}, 'holder') : `waiter ${at}`), h('td', {}, link(describe(entry), `#/value/${keyOf(entry)}`, { class: 'key' })),
      h('td', {}, String(entry.fencing_token)), h('td', {}, entry.lease ? link(entry.lease, `#/leases/${entry.lease}`) : 'none'),
      h('td', {}, mayWriteAll(`${name}/`) && writeButton(at === 0 ? 'Release…' : 'Remove…', () => evict(name, entry, at === 0),
        { class: 'danger', 'aria-label': `${at === 0 ? 'Release…' : `Remove… waiter ${at} of`} ${readable(name)}` })));
    return [row(lock.holder, 0), lock.waiters.map(entry => row(entry, entry.position)),
      rest > 0 && h('tr', { class: 'waiter' }, h('td'), h('td', { colspan: 5 }, only(`and ${number(rest)} more`)))];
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
      h('form', { class: 'actions', onsubmit: filter }, h('label', { class: 'inline' }, 'Prefix', prefix), h('button', {}, 'Filter')), note, pages.node, list.node, empty,
      h('p', { class: 'quiet small' }, 'The holder of an election is its leader. Waiters get the lock in this order.')],
    // The list reads all leases.
    changed: keys => touches(keys, path) && load.soon(),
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

const numbered = waiters => waiters.map((entry, at) => ({ ...entry, position: at + 1 }));

/** Returns the queue of a lock. The waiters that the API omits are read from their keys, without their values. */
async function allWaiters(lock) {
  if (lock.waiters.length === lock.waiting) return numbered(lock.waiters);
  const last = (lock.waiters.at(-1) ?? lock.holder).fencing_token;
  const later = [];
  for (let page; !page || page.more; ) {
    page = await get(`v1/kv?prefix=${pathIn(lock, 'name')}/&delimiter=/&keys_only=true${page ? `&after=${page.next}` : ''}`);
    later.push(...page.kvs.filter(kv => kv.create_revision > last && isEntry(kv)));
  }
  later.sort((a, b) => a.create_revision - b.create_revision);
  return numbered([...lock.waiters, ...later.map(kv => ({ ...kv, value: readable(keyOf(kv)), fencing_token: kv.create_revision }))]);
}

/** Whether a key below the name of a lock is in its queue, as in `lock_of_entry` of the Rust client. All other keys are data. */
function isEntry(kv) {
  const [, sign, digits] = /\/(-?)([\da-f]{1,20})$/i.exec(keyOf(kv)) ?? [];
  if (!kv.lease || !digits) return false;
  const lease = sign ? -BigInt.asIntN(64, BigInt(kv.lease)) : BigInt(kv.lease);
  const id = BigInt(`0x${digits}`);
  if (id === lease || digits === String(lease)) return true;
  const isGenerated = id >> 56n === 0xffn;
  const hasMoved = kv.version > 1 && id >= 10n ** 12n && id < 10n ** 14n;
  return !sign && (isGenerated || hasMoved);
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
