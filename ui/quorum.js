// Fault tolerance of a list of voters. Unreachable voters have already failed.

import { plural } from './bytes.js';
import { now } from './live.js';

export const voters = () => now.cluster.members.filter(member => member.role === 'voter');
export const quorumOf = members => Math.floor(members.length / 2) + 1;
export const healthyOf = members => members.filter(member => member.healthy !== false);
/** A learner without a client URL has never run. */
export const hasStarted = member => member.role === 'voter' || Boolean(member.client_url);
const named = down => `Unreachable: ${down.map(member => member.name || `member ${member.id}`).join(', ')}. `;

/** Returns a message that names the unreachable voters, with a trailing space. Empty if none is known. */
export function unreachable() {
  const down = now.cluster ? voters().filter(member => member.healthy === false) : [];
  return down.length ? named(down) : '';
}

/** Like `unreachable`, with the permanent learners that have a client URL, and with the effect on the cluster. */
export function lostMembers() {
  // A learner without a client URL has never run. One that awaits its promotion may have been added a moment ago.
  const isExpected = member => member.role === 'voter' || (member.client_url && !member.wanted_role);
  const down = (now.cluster?.members ?? []).filter(member => member.healthy === false && isExpected(member));
  if (!down.length) return '';
  // Without a report of the leader, the tolerance is unknown.
  return named(down) + (now.cluster.isProbed ? '' : `The cluster ${tolerates(voters())}. `);
}

/** Returns how many further voters can fail. Negative without a quorum. A witness cannot be the last copy of the data. */
export function spare(members) {
  const healthy = healthyOf(members);
  return Math.min(healthy.length - quorumOf(members), healthy.filter(member => !member.witness).length - 1);
}

/** Describes the tolerance in lower case. */
export function tolerates(members) {
  const failures = spare(members);
  if (failures < 0) return 'has no quorum';
  if (failures > 0) return `tolerates ${plural(failures, 'failure')}`;
  return healthyOf(members).length < members.length ? 'tolerates no further failure' : 'tolerates no failure';
}

function describe(members) {
  const down = members.length - healthyOf(members).length;
  return `${plural(members.length, 'voter')}, ${down ? `${down} unreachable, ` : ''}${tolerates(members)}`;
}

/** Describes the tolerance now, and with the voters `after` a change. */
export function effect(after) {
  const current = `Current cluster: ${describe(voters())}.`;
  return after ? `${current} After the change: ${describe(after)}.` : `${current} The quorum does not change.`;
}
