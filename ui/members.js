// Membership changes. Each dialog shows the effect on the quorum. Requests are not retried, and unsafe changes are never forced.

import { call } from './api.js';
import { plural } from './bytes.js';
import { ask, button, copyable, h, notify, notifyDuring, storage } from './dom.js';
import { refreshMembers, now } from './live.js';
import { effect, hasStarted, healthyOf, spare, voters } from './quorum.js';
import { writeButton } from './writable.js';

/** The start commands of the members that this tab has added. */
const commands = storage('sessionStorage');
const commandKey = id => `metcd-command-${now.cluster.cluster_id}-${id}`;
export const commandOf = id => commands.get(commandKey(id));
/** A member is promoted only while it runs. */
const NEW_VOTER = { healthy: true };

/** Returns a warning if the remaining healthy voters would not form a quorum. */
const danger = rest => spare(rest) < 0 &&
  h('p', { class: 'error' }, `Only ${healthyOf(rest).length} of the remaining ${plural(rest.length, 'voter')} can be reached, which is not a quorum with a data member. The server will reject the change.`);

async function run(what, method, path, body) {
  try {
    await notifyDuring(`${what}…`, call(method, `${path}?timeout=30s`, body));
    notify(`${what}: done.`);
  } catch (problem) {
    notify(`${what}: ${problem.message}`);
  }
  refreshMembers();
}

/** Buttons of a member's row. */
export function memberActions(member, leader) {
  const name = `${member.name || 'member'} (${member.id})`;
  const action = (text, onclick, props) => writeButton(text, onclick, { 'aria-label': `${text} ${name}`, ...props });
  const [isVoter, isUp] = [member.role === 'voter', member.healthy !== false];
  const command = !isVoter && !isUp && member.command;
  return h('div', { class: 'actions' },
    isVoter && isUp && !member.witness && member.id !== leader && action('Transfer leadership', () => transfer(member, name)),
    command && button('Start command…', () => showCommand(member.id, command), { 'aria-label': `Start command… ${name}` }),
    !isVoter && isUp && action('Promote', () => promote(member, name)),
    isVoter && !member.witness && action('Replace…', () => replace(member, name)),
    now.cluster.members.length > 1 && action('Remove…', () => remove(member, name), { class: 'danger' }));
}

async function transfer(member, name) {
  const body = h('p', {}, 'Writes pause briefly during the transfer. ', effect());
  if (await ask({ title: `Transfer leadership to ${name}?`, body, yes: 'Transfer leadership' })) await run(`Leadership transfer to ${name}`, 'POST', 'leader', { id: member.id });
}

async function promote(member, name) {
  const body = h('p', {}, effect([...voters(), member]));
  if (await ask({ title: `Promote ${name} to voter?`, body, yes: 'Promote' })) await run(`Promotion of ${name}`, 'POST', `members/${member.id}/promote`);
}

const without = member => voters().filter(other => other.id !== member.id);

async function remove(member, name) {
  const rest = without(member);
  const body = h('div', {}, h('p', {}, effect(member.role === 'voter' && rest), ' The member ID cannot be reused.'), danger(rest),
    member.id === now.status.id && h('p', { class: 'notice' }, 'This member serves the web UI, which stops working after the removal. Continue on another member.'));
  if (!await ask({ title: `Remove ${name}?`, body, yes: 'Remove', typed: member.name || String(member.id), danger: true })) return;
  await run(`Removal of ${name}`, 'DELETE', `members/${member.id}`);
}

/** Prompts for a new member, passes it to `send`, and shows the start command of the response. */
async function askForMember(title, yes, words, isAddition, send) {
  const scheme = now.cluster.members[0].peer_url.split(':')[0];
  const fields = {
    peer_url: h('input', { type: 'url', class: 'mono', placeholder: `${scheme}://host:3380`, required: true }),
    client_url: h('input', { type: 'url', class: 'mono', placeholder: 'automatic' }),
    name: h('input', { autocomplete: 'off' }),
    id: h('input', { inputmode: 'numeric', pattern: '[1-9][0-9]*', placeholder: 'automatic' }),
  };
  const role = h('select', {}, h('option', { value: 'voter' }, 'voter (promoted after catching up)'), h('option', { value: 'learner' }, 'learner (no automatic promotion)'));
  const body = h('div', {}, h('p', {}, words), h('label', {}, 'Peer URL', fields.peer_url), h('label', {}, 'Client URL (optional)', fields.client_url),
    h('label', {}, 'Name (optional)', fields.name), h('label', {}, 'ID (optional)', fields.id), isAddition && h('label', {}, 'Role', role),
    h('p', { class: 'quiet small' }, 'The next step shows the command that starts the member.'));
  /** @type {any} */
  let added;
  const act = async () => {
    const given = Object.fromEntries(Object.entries(fields).filter(([, input]) => input.value).map(([name, { value }]) => [name, value]));
    const started = now.cluster.members.filter(hasStarted);
    // The server can accept a voter as a replacement, and then only removes a member.
    const voter = voters().find(other => new URL(other.peer_url).host === new URL(given.peer_url).host);
    if (voter) throw new Error(`This address belongs to member ${voter.id}. Enter the address of the new member.`);
    const namesake = isAddition && given.name && now.cluster.members.find(other => other.name === given.name && other.peer_url !== given.peer_url);
    if (namesake) throw new Error(`This name belongs to member ${namesake.id}. Enter another name.`);
    added = await send({ ...given, role: role.value });
    // For a known peer URL, the server returns that member. Its command would start the member with a new directory.
    if (!started.some(({ id }) => id === added.id)) return;
    if (isAddition) throw new Error(`This address belongs to member ${added.id}. No member was added.`);
    added = { ...added, command: undefined };
  };
  if (!await ask({ title, body, yes, act })) return;
  refreshMembers();
  if (!added.command) return notify(isAddition ? `Member ${added.id} was added.` : `Member ${added.id} is the replacement.`);
  commands.set(commandKey(added.id), added.command);
  await showCommand(added.id, added.command);
}

const showCommand = (id, command) => ask({
  title: `Start member ${id}`,
  no: 'Close',
  body: h('div', {}, h('p', {}, 'Run this command on the machine of the new member:'), copyable(command),
    command.includes('tls.') && h('p', { class: 'quiet small' }, 'The command names the TLS files of the connected member. The new machine needs these files, with a certificate for its own host name.')),
});

/** Adds a member. It starts as a learner, which does not affect the quorum. */
export function addMember() {
  const words = ['The member starts as a learner and affects the quorum only after its promotion. ', effect([...voters(), NEW_VOTER])];
  return askForMember('Add member', 'Add', words, true, member => call('POST', 'members?timeout=30s', member));
}

function replace(member, name) {
  const words = ['The new member catches up, then replaces the old member atomically. ', effect([...without(member), NEW_VOTER])];
  // The new member is not running yet, so the response with the command arrives only at the timeout.
  return askForMember(`Replace ${name}`, 'Replace', words, false, add => call('POST', 'members/replace?timeout=3s', { remove: member.id, add }));
}
