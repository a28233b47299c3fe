// Membership changes. Each dialog shows the effect on the quorum. Requests are not retried, and unsafe changes are never forced.

import { call } from './api.js';
import { plural } from './bytes.js';
import { ask, button, h, notify } from './dom.js';
import { refreshMembers, now } from './live.js';

const voters = () => now.cluster.members.filter(member => member.role === 'voter');
const spare = count => Math.ceil(count / 2) - 1;
const tolerance = count => `${plural(count, 'voter')}, tolerates ${plural(spare(count), 'failure')}`;

/** Describes the fault tolerance before and after the number of voters changes. */
function majority(after) {
  const before = voters().length;
  const now = `Current cluster: ${tolerance(before)}`;
  return after === before ? `${now}. The quorum does not change.` : `${now}. After the change: ${tolerance(after)}.`;
}

/** Returns a warning if the remaining healthy voters would not form a quorum. */
function danger(rest) {
  const healthy = rest.filter(member => member.healthy !== false).length;
  if (healthy > rest.length / 2) return false;
  return h('p', { class: 'error' }, `Only ${healthy} of the remaining ${plural(rest.length, 'voter')} can be reached, which is not a quorum. The server will reject the change.`);
}

async function run(what, method, path, body) {
  notify(`${what}…`);
  try {
    await call(method, `${path}?timeout=30s`, body);
    notify(`${what}: done.`);
  } catch (problem) {
    notify(`${what}: ${problem.message}`);
  }
  refreshMembers();
}

/** Buttons of a member's row. */
export function memberActions(member, leader) {
  const name = `${member.name || 'member'} (${member.id})`;
  const action = (text, onclick, props) => button(text, onclick, { 'aria-label': `${text} ${name}`, ...props });
  const isVoter = member.role === 'voter';
  return h('div', { class: 'actions' },
    isVoter && member.id !== leader && action('Transfer leadership', () => transfer(member, name)),
    !isVoter && action('Promote', () => promote(member, name)),
    isVoter && action('Replace…', () => replace(member, name)),
    action('Remove…', () => remove(member, name), { class: 'danger' }));
}

async function transfer(member, name) {
  const body = h('p', {}, 'Writes pause briefly during the transfer. ', majority(voters().length));
  if (await ask({ title: `Transfer leadership to ${name}?`, body, yes: 'Transfer leadership' })) await run(`Leadership transfer to ${name}`, 'POST', 'leader', { id: member.id });
}

async function promote(member, name) {
  const body = h('p', {}, majority(voters().length + 1));
  if (await ask({ title: `Promote ${name} to voter?`, body, yes: 'Promote' })) await run(`Promotion of ${name}`, 'POST', `members/${member.id}/promote`);
}

async function remove(member, name) {
  const rest = voters().filter(other => other.id !== member.id);
  const body = h('div', {}, h('p', {}, majority(rest.length), ' The member ID cannot be reused.'), danger(rest));
  if (!await ask({ title: `Remove ${name}?`, body, yes: 'Remove', typed: member.name || String(member.id), danger: true })) return;
  await run(`Removal of ${name}`, 'DELETE', `members/${member.id}`);
}

const url = (name, props) => h('input', { type: 'url', name, placeholder: 'http://host:port', class: 'mono', ...props });

/** Prompts for the peer URL, name and ID of a new member. */
async function describe(title, yes, words, withRole) {
  const fields = {
    peer_url: url('peer_url', { required: true }),
    name: h('input', { name: 'name', autocomplete: 'off' }),
    id: h('input', { type: 'number', name: 'id', min: '1', placeholder: 'automatic' }),
  };
  const role = h('select', {}, h('option', { value: 'voter' }, 'voter (promoted after catching up)'), h('option', { value: 'learner' }, 'learner (no automatic promotion)'));
  const body = h('div', {}, h('p', {}, words), h('label', {}, 'Peer URL', fields.peer_url), h('label', {}, 'Name (optional)', fields.name),
    h('label', {}, 'ID (optional)', fields.id), withRole && h('label', {}, 'Role', role),
    h('p', { class: 'quiet small' }, 'Then start the new member: metcd serve --id ID --join ', location.origin));
  if (!await ask({ title, body, yes })) return undefined;
  const described = { peer_url: fields.peer_url.value };
  if (fields.name.value) described.name = fields.name.value;
  if (fields.id.value) described.id = Number(fields.id.value);
  if (withRole && role.value === 'learner') described.role = 'learner';
  return described;
}

/** Adds a member. It starts as a learner, which does not affect the quorum. */
export async function addMember() {
  const words = ['The member starts as a learner and affects the quorum only after its promotion. ', majority(voters().length + 1)];
  const member = await describe('Add member', 'Add', words, true);
  if (member) await run(`Adding ${member.peer_url}`, 'POST', 'members', member);
}

async function replace(member, name) {
  const words = [`The new member catches up, then replaces the old member atomically. `, majority(voters().length)];
  const add = await describe(`Replace ${name}`, 'Replace', words, false);
  if (add) await run(`Replacement of ${name}`, 'POST', 'members/replace', { remove: member.id, add });
}
