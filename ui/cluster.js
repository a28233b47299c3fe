// Cluster view: leader, members, lag and write rate.

import { status, write } from './api.js';
import { duration, number, size } from './bytes.js';
import { announce, ask, button, fill, h, link, notify } from './dom.js';
import { readOnly } from './kv.js';
import { now, on, setPollInterval } from './live.js';
import { addMember, memberActions } from './members.js';
import { showMinutes } from './minutes.js';

/** `#/cluster` */
export function cluster() {
  const summary = h('p', { class: 'facts' });
  const members = h('tbody');
  const own = h('dl', { class: 'own' });
  const minutes = h('div');
  let leader;
  let drawn = '';

  function show() {
    const { status, cluster } = now;
    if (!status) return;
    const leading = cluster?.members.find(member => member.id === status.leader);
    fill(summary, status.leader ? `${leading?.name ?? `Member ${status.leader}`} is the leader in term ${status.term}` : 'No leader',
      ` · ${number(Math.round(now.rate))} changes/s · revision ${number(status.revision)}`);
    if (leader !== undefined && leader !== status.leader) announce(status.leader ? `Member ${status.leader} is the new leader` : 'No leader');
    leader = status.leader;
    // Rebuild the rows only if they changed, so that a button is not replaced during a click.
    const lag = now.samples.findLast(sample => Object.keys(sample.lag).length)?.lag ?? {};
    const content = JSON.stringify([cluster?.members.map(({ match_index, ...member }) => member), lag, status.leader]);
    if (cluster && content !== drawn) fill(members, cluster.members.map(member => row(member, status, lag[member.id])));
    drawn = content;
    fill(own, fact('Member', `${status.name}, ${status.role}, ID ${status.id}`), fact('Version', status.version), fact('Uptime', duration(status.uptime_seconds)),
      fact('Applied', `${number(status.applied_index)} of ${number(status.commit_index)} committed entries`), fact('Data', `${size(status.store.bytes)} in ${status.store.backend}`),
      fact('Log', `${size(status.wal.bytes)} in ${status.wal.engine}`), fact('History', `from revision ${number(Math.max(1, status.compacted_revision))}`),
      status.not_ready_reason && fact('Not ready', status.not_ready_reason), ...backupFacts(status.backup));
    showMinutes(minutes);
  }

  setPollInterval(1000);
  const off = on('state', show);
  show();
  return {
    title: 'Cluster',
    node: [h('h1', { tabindex: '-1' }, 'Cluster'), summary,
      h('div', { class: 'scroll', tabindex: '0', role: 'group', 'aria-label': 'Members' }, h('table', {},
        h('thead', {}, h('tr', {}, ['Member', 'Role', 'State', 'Lag', 'Actions'].map(title => h('th', { scope: 'col' }, title)))), members)),
      !readOnly && h('div', { class: 'actions' }, button('Add member…', addMember), button('Compact history…', compact)),
      h('h2', {}, 'Last five minutes'), minutes, h('h2', {}, 'Connected member'), own],
    close: () => {
      off();
      setPollInterval(2000);
    },
  };
}

/** Compacts the history. Also works if the store is full. */
async function compact() {
  // The cached revision can precede the deletion whose space the user wants to reclaim.
  const { revision } = await status().catch(() => now.status);
  const body = h('p', {}, `The history before revision ${number(revision)} will be deleted permanently. Current values are kept. Compaction frees space, even if the store is full.`);
  if (!await ask({ title: 'Compact history?', body, yes: 'Compact', danger: true })) return;
  await write('POST', 'v1/compact', { body: JSON.stringify({ revision }) })
    .then(() => notify(`History compacted to revision ${number(revision)}.`), problem => notify(`Compaction failed: ${problem.message}`));
}

const fact = (name, value) => h('div', {}, h('dt', {}, name), h('dd', {}, value));

/** Describes the continuous backup. Only the leader knows the time at risk. */
function backupFacts(backup) {
  if (!backup) return [fact('Backup', 'not configured')];
  const risk = backup.seconds_at_risk === null ? 'uploaded by the leader' : `${duration(Math.round(backup.seconds_at_risk))} at risk`;
  const verified = backup.verified_revision === null ? 'none' : `revision ${number(backup.verified_revision)}, ${duration(backup.verified_age_seconds)} ago`;
  return [fact('Backup', backup.revision === null ? 'no full backup' : `to revision ${number(backup.revision)}, ${risk}`), fact('Last verified', verified),
    backup.verification_error && fact('Verification failed', backup.verification_error), backup.error && fact('Backup error', backup.error),
    backup.retention_error && fact('Retention error', backup.retention_error)];
}

function row(member, status, lag) {
  const isOwn = member.id === status.id;
  const role = member.id === status.leader ? 'leader' : member.role === 'voter' ? 'voter' : member.wanted_role ? 'learner (promotion pending)' : 'learner';
  const healthy = { true: 'healthy', false: 'unreachable' }[member.healthy] ?? 'unknown';
  const elsewhere = /^https?:/.test(member.client_url ?? '') && !isOwn;
  return h('tr', {},
    h('th', { scope: 'row' }, `${member.name || 'member'} (${member.id}) `, elsewhere ? link('web UI', `${member.client_url}/ui#/cluster`) : isOwn && h('span', { class: 'quiet' }, 'connected')),
    h('td', {}, role), h('td', { class: member.healthy === false && 'error' }, healthy),
    h('td', {}, lag === undefined ? '–' : lag === 1 ? '1 entry' : `${number(lag)} entries`),
    h('td', {}, !readOnly && memberActions(member, status.leader)));
}
