// Cluster view: fault tolerance, members, backup and write rate.

import { administers } from './account.js';
import { get, status, write } from './api.js';
import { backupFails, backupSection } from './backup.js';
import { duration, number, plural, size } from './bytes.js';
import { announce, ask, fact, fill, h, link, notify, table } from './dom.js';
import { now, on, serialized, setPollInterval } from './live.js';
import { addMember, commandOf, memberActions } from './members.js';
import { showMinutes } from './minutes.js';
import { hasStarted, healthyOf, quorumOf, spare, tolerates, unreachable, voters } from './quorum.js';
import { writeButton } from './writable.js';

/** Milliseconds between requests for the versions, for which the member asks all its peers. */
const VERSIONS_EVERY = 15000;

/** `#/cluster` */
export function cluster() {
  const [headline, reason] = [h('strong', { role: 'status' }, '…'), h('span')];
  const verdict = h('p', { class: 'verdict' }, headline, reason);
  const warnings = h('div');
  const summary = h('p', { class: 'facts' });
  const members = table('Members', ['Member', 'Role', 'State', 'Lag', 'Version', 'Addresses', 'Actions']);
  const backup = backupSection();
  const own = h('dl', { class: 'own' });
  const minutes = h('div');
  const actions = h('div', { class: 'actions', hidden: true }, writeButton('Add member…', addMember), writeButton('Compact history…', compact));
  let leader;
  let [versions, versionsAt, versionsFor] = [{}, 0, ''];

  const loadVersions = serialized(async () => {
    const found = await get('members?versions=true').catch(() => ({ members: [] }));
    versions = { ...versions, ...Object.fromEntries(found.members.filter(({ version }) => version).map(({ id, version }) => [id, version])) };
    show();
  });

  function show() {
    const { status, cluster } = now;
    if (!status || !cluster) return fill(reason, now.problem?.message);
    // After a failed poll, the last report is not a fact.
    const isKnown = !now.problem;
    const [level, title, text] = tolerance();
    verdict.dataset.level = level;
    if (headline.textContent !== title) headline.textContent = title;
    reason.textContent = text;
    // The report of the connected member is newer than that of the leader.
    const impairments = cluster.members.map(({ id, impairment }) => (status.impairments?.find(({ member }) => member === id) ?? impairment)?.detail);
    fill(warnings, isKnown && [...impairments, status.cluster_conflict, status.writes_refused, status.store_warning, backupFails(status) && 'The continuous backup has an error. See the section Backup.']
      .map(warning => warning && h('p', { class: 'notice' }, warning)));
    const leading = cluster.members.find(member => member.id === status.leader);
    fill(summary, !isKnown ? `This is the last report of the member, at revision ${number(status.revision)}.` : [
      status.leader ? `${leading?.name || `Member ${status.leader}`} is the leader in term ${status.term}` : 'No leader',
      ` · ${number(Math.round(now.rate))} changes/s · revision ${number(status.revision)}`]);
    if (leader !== undefined && leader !== status.leader) announce(status.leader ? `Member ${status.leader} is the new leader` : 'No leader');
    leader = status.leader;
    // A member that returns may have been upgraded.
    const running = healthyOf(cluster.members).map(({ id }) => id).join();
    if (running !== versionsFor || Date.now() - versionsAt > VERSIONS_EVERY) {
      [versionsFor, versionsAt] = [running, Date.now()];
      loadVersions();
    }
    // The lag changes constantly. It is updated in place, so that no button is replaced during a click.
    members.show(cluster.members.map(({ match_index, impairment, ...member }) => ({ ...member, impaired: impairment && `${impairment.stalled ? 'stalled' : 'slow'} ${impairment.resource}`, leader, isKnown, isProbed: cluster.isProbed, version: versions[member.id], command: commandOf(member.id) })),
      member => row(member, status.id));
    for (const cell of members.node.querySelectorAll('[data-lag]')) {
      const lag = isKnown ? now.lag[cell.dataset.lag] : undefined;
      cell.textContent = lag === undefined ? '–' : lag === 1 ? '1 entry' : `${number(lag)} entries`;
    }
    actions.hidden = false;
    backup.show(status);
    fill(own, fact('Member', `${status.name}, ${status.role}, ID ${status.id}`), fact('Version', `${status.version}, cluster at feature level ${status.feature_level}`),
      fact('Uptime', duration(status.uptime_seconds)), fact('Cluster ID', status.cluster_id),
      fact('Applied', `${number(status.applied_index)} of ${number(status.commit_index)} committed entries`), fact('Data', `${size(status.store.bytes)} in ${status.store.backend}`),
      fact('Log', `${size(status.wal.bytes)} in ${status.wal.engine}`), fact('History', `from revision ${number(Math.max(1, status.compacted_revision))}`),
      status.not_ready_reason && fact('Not ready', status.not_ready_reason));
    showMinutes(minutes);
  }

  setPollInterval(1000);
  const off = on('state', show);
  return {
    title: 'Cluster',
    node: [h('h1', { tabindex: '-1' }, 'Cluster'), verdict, warnings, summary, members.node, administers() && actions, backup.node,
      h('h2', {}, 'Last five minutes'), minutes, h('h2', {}, 'Connected member'), own],
    close: () => {
      off();
      setPollInterval(2000);
    },
  };
}

/** Returns the level, the headline and the reason of the current fault tolerance. */
function tolerance() {
  const all = voters();
  const quorum = `A quorum is ${quorumOf(all)} of ${plural(all.length, 'voter')}.`;
  if (now.lostSince) return ['bad', 'Fault tolerance unknown', 'The connected member does not respond.'];
  if (now.problem) return ['bad', 'Fault tolerance unknown', now.problem.message];
  if (!now.status.leader) return ['bad', 'No leader', `This member accepts no writes until a quorum has elected a leader. ${unreachable()}${quorum}`];
  if (now.cluster.isProbed) return ['warn', 'Fault tolerance unknown', `The leader does not report the state of the members. ${unreachable()}${quorum}`];
  const title = tolerates(all).replace(/^./, first => first.toUpperCase());
  if (unreachable()) return [spare(all) > 0 ? 'warn' : 'bad', title, unreachable() + quorum];
  if (all.some(member => member.impairment)) return ['warn', title, `A voter is impaired. ${quorum}`];
  if (spare(all) === 0) return ['warn', title, `The cluster has ${plural(all.length, 'voter')}. It needs three to tolerate one failure.`];
  return ['good', title, `All voters are healthy. ${quorum}`];
}

/** Compacts the history. Also works if the store is full. */
async function compact() {
  // The cached revision can precede the deletion whose space the user wants to reclaim.
  const { revision } = await status().catch(() => now.status);
  const body = h('p', {}, `The history before revision ${number(revision)} will be deleted permanently. Current values are kept. Compaction frees space, even if the store is full.`);
  const warning = h('p', {}, 'Undo and Restore read this history. If you may need deleted keys or old values, download a snapshot first.');
  if (!await ask({ title: 'Compact history?', body: [body, warning], yes: 'Compact', danger: true })) return;
  try {
    await write('POST', 'v1/compact', { body: JSON.stringify({ revision }) });
    notify(`History compacted to revision ${number(revision)}.`);
  } catch (problem) {
    notify(problem.code === 'compacted' ? `The history is already compacted to revision ${number(problem.body.compacted_revision)}.` : `Compaction failed: ${problem.message}`);
  }
}

function roleOf({ id, leader, role, witness, replaces, wanted_role }) {
  const name = witness ? 'witness' : id === leader ? 'leader' : role;
  const pending = role !== 'voter' && (replaces ? `replaces member ${replaces}` : wanted_role && 'promotion pending');
  return h('div', {}, name, pending && h('div', { class: 'quiet small' }, pending));
}

function stateOf(member) {
  const { isKnown, impaired, healthy, isProbed } = member;
  if (!isKnown) return 'unknown';
  if (impaired) return impaired;
  if (healthy) return isProbed ? 'reachable' : 'healthy';
  return hasStarted(member) ? 'unreachable' : 'not started';
}

function row(member, ownId) {
  const hasPage = /^https?:/.test(member.client_url) && member.id !== ownId && !member.witness && member.healthy !== false;
  const address = (kind, url) => h('div', { class: 'address' }, h('span', { class: 'quiet small' }, kind), h('span', { class: 'key' }, url));
  return h('tr', {},
    h('th', { scope: 'row' }, `${member.name || 'member'} (${member.id})`, member.id === ownId && h('div', { class: 'quiet small' }, 'connected')),
    h('td', {}, roleOf(member)), h('td', { class: (member.healthy === false || Boolean(member.impaired)) && 'error' }, stateOf(member)), h('td', { 'data-lag': member.id }, '–'), h('td', {}, member.version ?? '–'),
    h('td', {}, h('div', {}, address('client', hasPage ? link(member.client_url, `${member.client_url}/ui#/cluster`) : member.client_url || '–'), address('peer', member.peer_url))),
    h('td', {}, administers() && memberActions(member, member.leader)));
}
