// The user of this tab and the keys that the user can read. They select what is shown. Only the server enforces permissions.

import { call, get, loggedIn, status } from './api.js';
import { pathIn } from './bytes.js';
import { readOnly } from './kv.js';

/** Keys that are listed for a permission with `start` and `end`. */
const RANGE_KEYS = 200;

const unrestricted = () => ({
  user: null, roles: ['root'], permissions: [], prefixes: [''], keys: [], hasMoreKeys: false, isAnonymous: false, problem: undefined,
});

/** `GET /v1/auth/me`, with the readable `prefixes` and single `keys` as paths. `user` is null while authentication is disabled. */
export const me = unrestricted();

/** Reloads `me`. After a failure, nothing is hidden, and `me.problem` is set. */
export async function loadAccount() {
  try {
    const found = loggedIn() ? await get('v1/auth/me') : await withoutToken();
    Object.assign(me, unrestricted(), found, found.isAnonymous || found.roles.includes('root') ? {} : await readableOf(found.permissions));
  } catch (problem) {
    Object.assign(me, unrestricted(), { problem });
  }
}

/** The user `anonymous` cannot read its account, so its permissions are unknown unless it can read all keys. */
async function withoutToken() {
  try {
    return await call('GET', 'v1/auth/me?consistency=serializable', undefined, null);
  } catch (problem) {
    if (problem.status !== 401) throw problem;
  }
  await status();
  const readsAll = await call('GET', 'v1/kv?keys_only=true&limit=1&consistency=serializable', undefined, null).then(() => true, () => false);
  return { user: 'anonymous', roles: [], prefixes: readsAll ? [''] : [], isAnonymous: true };
}

async function readableOf(permissions) {
  const granted = permissions.filter(({ access }) => access !== 'write');
  const paths = (items, name) => [...new Set(items.map(item => pathIn(item, name)).filter(path => path !== undefined))].sort();
  const all = paths(granted, 'prefix');
  const prefixes = all.filter(prefix => !all.some(other => other !== prefix && prefix.startsWith(other)));
  const ranges = await Promise.all(granted.filter(permission => pathIn(permission, 'start') !== undefined).map(async range => {
    const end = pathIn(range, 'end');
    return get(`v1/kv?start=${pathIn(range, 'start')}${end ? `&end=${end}` : ''}&keys_only=true&limit=${RANGE_KEYS}`);
  }));
  const keys = paths([...granted, ...ranges.flatMap(page => page.kvs)], 'key').filter(key => !prefixes.some(prefix => key.startsWith(prefix)));
  return { prefixes, keys, hasMoreKeys: ranges.some(page => page.more) };
}

/** Returns a note if `me.keys` omits readable keys. */
export const rangeNote = () => me.hasMoreKeys &&
  `Only the first ${RANGE_KEYS} keys of each permitted range are listed. To open another key, end the URL with #/value/KEY.`;
/** Returns a note if `prefixesIn` can omit readable keys. */
export const scopeNote = prefix => !mayList(prefix) && (me.isAnonymous || me.keys.length > 0) &&
  'These results can be incomplete. They omit keys outside the prefixes in your key tree.';

/** Whether the user has a built-in role. `root` includes the others. */
export const hasRole = role => me.roles.includes('root') || me.roles.includes(role);
/** Whether to show the controls that change members, users and roles. */
export const administers = () => !readOnly && hasRole('root');
/** Whether to show the controls that write. A range, and the unknown permissions of `anonymous`, are left to the server. */
const writes = covers => !readOnly && (hasRole('root') || me.isAnonymous ||
  me.permissions.some(permission => permission.access !== 'read' && (pathIn(permission, 'start') !== undefined || covers(pathIn(permission, 'prefix'), pathIn(permission, 'key')))));
export const mayWrite = path => writes((prefix, key) => key === path || (prefix !== undefined && path.startsWith(prefix)));
export const mayWriteAll = path => writes(prefix => prefix !== undefined && path.startsWith(prefix));
export const mayWriteIn = path => mayWriteAll(path) || writes((prefix, key) => (prefix ?? key ?? '').startsWith(path));
export const mayList = prefix => (me.isAnonymous && prefix !== '') || me.prefixes.some(granted => prefix.startsWith(granted));
/** Returns the readable key ranges as queries. Unlike `me.keys`, they include deleted keys. They can overlap. */
export function readableRanges() {
  if (mayList('')) return ['prefix='];
  const queryOf = permission => ['key', 'prefix', 'start', 'end'].filter(name => pathIn(permission, name)).map(name => `${name}=${pathIn(permission, name)}`).join('&');
  return me.permissions.filter(({ access }) => access !== 'write').map(permission => queryOf(permission) || 'prefix=');
}
/** Returns the readable parts of a prefix. */
export const prefixesIn = prefix => (mayList(prefix) ? [prefix] : me.prefixes.filter(granted => granted.startsWith(prefix)));
