// Lease view: remaining TTLs, attached keys and revocation.

import { get, write } from './api.js';
import { duration, fromBase64, pathOf, plural, readable, typedPath } from './bytes.js';
import { ask, button, fill, h, link, notify } from './dom.js';
import { readOnly } from './kv.js';
import { serialized } from './live.js';
import { writeButton } from './writable.js';

/** Leases per page. Each lease needs a request for its keys and remaining TTL. */
const PAGE = 50;
const MAX_KEYS = 20;

/** `#/leases`, `#/leases/ID` */
export function leases(wanted) {
  const rows = h('tbody');
  const note = h('p', { class: 'facts' });
  let shown = PAGE;
  const closed = new AbortController();

  const load = serialized(async () => {
    try {
      const all = wanted ? [{ id: wanted }] : (await get('v1/leases')).leases;
      fill(note, wanted ? link('All leases', '#/leases') : plural(all.length, 'lease'),
        all.length > shown && button(`Show ${PAGE} more`, () => {
          shown += PAGE;
          load();
        }, { class: 'quiet' }));
      const found = [];
      for (const { id } of all.slice(0, shown)) {
        if (closed.signal.aborted) return;
        found.push(await readLease(id));
      }
      fill(rows, found.filter(Boolean).map(row));
      if (wanted && !found[0]) fill(note, 'This lease has expired or was revoked. ', link('All leases', '#/leases'));
    } catch (problem) {
      fill(note, h('span', { class: 'error' }, problem.message));
    }
  });

  function row(lease) {
    if (lease.problem) {
      return h('tr', {}, h('th', { scope: 'row' }, lease.id), h('td', { colspan: 4, class: 'error' }, `Not loaded: ${lease.problem.message}`));
    }
    const ends = Date.now() + (lease.remaining ?? lease.ttl) * 1000;
    return h('tr', {}, h('th', { scope: 'row' }, link(lease.id, `#/leases/${lease.id}`)),
      h('td', { 'data-ends': ends }, lease.remaining === undefined ? 'unknown (no leader)' : duration(lease.remaining)),
      h('td', {}, duration(lease.ttl), lease.owned && ' (key TTL)'),
      h('td', {}, keys(lease, 5)),
      h('td', {}, !readOnly && writeButton('Revoke…', () => revoke(lease), { class: 'danger', 'aria-label': `Revoke lease ${lease.id}` })));
  }

  async function revoke({ id }) {
    const lease = await readLease(id);
    if (!lease) return load();
    if (lease.problem) return notify(`Not revoked: ${lease.problem.message}`);
    const count = lease.keys.length + (lease.keys_base64?.length ?? 0);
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
    for (const cell of rows.querySelectorAll('[data-ends]')) {
      if (/\d/.test(cell.textContent)) cell.textContent = duration(Math.round((cell.dataset.ends - Date.now()) / 1000));
    }
  }, 1000);
  const again = setInterval(() => document.visibilityState === 'visible' && load(), 10000);

  load();
  return {
    title: 'Leases',
    node: [h('h1', { tabindex: '-1' }, wanted ? `Lease ${wanted}` : 'Leases'), note,
      h('div', { class: 'scroll', tabindex: '0', role: 'group', 'aria-label': 'Leases' }, h('table', {},
        h('thead', {}, h('tr', {}, ['Lease', 'Remaining TTL', 'Granted TTL', 'Attached keys', 'Actions'].map(title => h('th', { scope: 'col' }, title)))), rows))],
    close: () => {
      closed.abort();
      clearInterval(tick);
      clearInterval(again);
    },
  };
}

/** Returns undefined if the lease does not exist, and `{id, problem}` after any other error. */
const readLease = id => get(`v1/leases/${id}`).catch(problem => (problem.status === 404 ? undefined : { id, problem }));

function keys(lease, most) {
  const names = [...lease.keys.map(typedPath), ...(lease.keys_base64 ?? []).map(key => pathOf(fromBase64(key)))];
  const rest = names.length - most;
  return h('ul', { class: 'plain' }, names.slice(0, most).map(key => h('li', {}, link(readable(key), `#/value/${key}`, { class: 'key' }))),
    rest > 0 && h('li', {}, `and ${rest} more`));
}
