// Lease view: remaining TTLs, attached keys and revocation.

import { hasRole, mayWrite } from './account.js';
import { get, write } from './api.js';
import { duration, fromBase64, pathOf, plural, readable, typedPath } from './bytes.js';
import { loader } from './current.js';
import { ask, button, fill, h, link, notify, table } from './dom.js';
import { readOnly } from './kv.js';
import { serialized } from './live.js';
import { writeButton } from './writable.js';

/** Leases per page. Each lease needs a request for its keys and remaining TTL. */
const PAGE = 50;
const MAX_KEYS = 20;

/** `#/leases`, `#/leases/ID` */
export function leases(wanted) {
  const list = table('Leases', ['Lease', 'Remaining TTL', 'Granted TTL', 'Attached keys', 'Actions']);
  const note = h('p', { class: 'facts' });
  const allLeases = hasRole('root') && link('All leases', '#/leases');
  let shown = PAGE;
  /** The displayed leases. */
  let found = [];
  const closed = new AbortController();

  const load = loader(async () => {
    const all = wanted ? [{ id: wanted }] : (await get('v1/leases')).leases;
    fill(note, wanted ? allLeases : plural(all.length, 'lease'),
      all.length > shown && button(`Show ${PAGE} more`, () => {
        shown += PAGE;
        return load();
      }, { class: 'quiet' }));
    const read = [];
    for (const { id } of all.slice(0, shown)) {
      if (closed.signal.aborted) return;
      read.push(await readLease(id));
    }
    found = read.filter(Boolean);
    show();
    if (wanted && !found[0]) fill(note, allLeases ? ['This lease has expired or was revoked. ', allLeases] : 'This lease no longer exists, or your roles cannot read its keys.');
    const failed = found.find(lease => lease.problem);
    if (failed) throw failed.problem;
  });

  /** The end of a countdown is no expiry, because the lease may have been renewed. */
  const checkDue = serialized(async () => {
    for (const lease of found.filter(({ ends }) => ends - Date.now() < 1000)) {
      if (closed.signal.aborted) return;
      const current = await readLease(lease.id);
      if (!current || current.problem) return load();
      found = found.map(other => (other === lease ? current : other));
      show();
    }
  });

  function show() {
    // The remaining TTL is updated in place, so that no button is replaced during a click.
    list.show(found.map(({ remaining, ends, problem, ...lease }) => ({ ...lease, error: problem?.message })), row, 'No leases.');
    for (const cell of list.node.querySelectorAll('[data-lease]')) {
      const { ends } = found.find(({ id }) => id === cell.dataset.lease);
      const seconds = Math.ceil((ends - Date.now()) / 1000);
      cell.textContent = ends === undefined ? 'unknown (no leader)' : seconds > 0 ? duration(seconds) : 'checking…';
    }
  }

  function row(lease) {
    if (lease.error) {
      return h('tr', {}, h('th', { scope: 'row' }, lease.id), h('td', { colspan: 4, class: 'error' }, `Not loaded: ${lease.error}`));
    }
    return h('tr', {}, h('th', { scope: 'row' }, link(lease.id, `#/leases/${lease.id}`)),
      h('td', { 'data-lease': lease.id }),
      h('td', {}, duration(lease.ttl), lease.owned && ' (key TTL)'),
      h('td', {}, keys(lease, 5)),
      h('td', {}, !readOnly && keysOf(lease).every(mayWrite) && writeButton('Revoke…', () => revoke(lease), { class: 'danger', 'aria-label': `Revoke lease ${lease.id}` })));
  }

  async function revoke({ id }) {
    const lease = await readLease(id);
    if (!lease) {
      notify(`Lease ${id} has already expired or was revoked.`);
      return load();
    }
    if (lease.problem) return notify(`Not revoked: ${lease.problem.message}`);
    const count = keysOf(lease).length;
    const body = count > 0
      ? h('div', {}, h('p', {}, `This deletes ${plural(count, 'key')}:`), keys(lease, MAX_KEYS))
      : h('p', {}, 'The lease has no attached keys.');
    if (!await ask({ title: `Revoke lease ${id}?`, body, yes: 'Revoke', danger: true })) return;
    try {
      const { result } = await write('DELETE', `v1/leases/${id}`);
      notify(`Revoked lease ${id} and deleted ${plural(result.deleted, 'key')}.`);
    } catch (problem) {
      notify(`Lease ${id}: ${problem.message}`);
    }
    load();
  }

  const tick = setInterval(() => {
    if (found.length === 0 || document.visibilityState !== 'visible') return;
    show();
    checkDue();
  }, 1000);
  const again = setInterval(() => document.visibilityState === 'visible' && load(), 10000);

  load();
  return {
    title: 'Leases',
    node: [h('h1', { tabindex: '-1' }, wanted ? `Lease ${wanted}` : 'Leases'), note, list.node],
    close: () => {
      closed.abort();
      clearInterval(tick);
      clearInterval(again);
    },
  };
}

/** Returns a lease with `ends`, the epoch milliseconds of its expiry. Returns undefined if it does not exist, and `{id, problem}` after any other error. */
const readLease = id => get(`v1/leases/${id}`).then(
  lease => ({ ...lease, ends: lease.remaining === undefined ? undefined : Date.now() + lease.remaining * 1000 }),
  problem => (problem.status === 404 ? undefined : { id, problem }));

const keysOf = lease => [...lease.keys.map(typedPath), ...(lease.keys_base64 ?? []).map(key => pathOf(fromBase64(key)))];

function keys(lease, most) {
  const names = keysOf(lease);
  const rest = names.length - most;
  return h('ul', { class: 'plain' }, names.slice(0, most).map(key => h('li', {}, link(readable(key), `#/value/${key}`, { class: 'key' }))),
    rest > 0 && h('li', {}, `and ${rest} more`));
}
