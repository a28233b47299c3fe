// Value view: the current or a past version of a key.

import { mayWrite } from './account.js';
import { get, loggedIn } from './api.js';
import { hexdump, plural, readable, size, urlOf, valueOf, visibleText } from './bytes.js';
import { loader } from './current.js';
import { deleteKey } from './deletion.js';
import { announce, button, copy, download, fill, h, link, notify } from './dom.js';
import { formatJson } from './json.js';
import { crumbs, readKey, when } from './kv.js';
import { coloured, kindOf } from './syntax.js';
import { writeButton } from './writable.js';

/** Longer values are truncated for display. */
const MAX_SHOWN = 1 << 20;

/** `#/value/KEY`, `#/value/KEY?revision=N` */
export function value(path, query) {
  const revision = query.get('revision');
  const body = h('div', {}, h('p', { class: 'quiet loading' }, '…'));
  const since = h('p', { class: 'since' });
  let kv;
  let asStored = false;

  const load = loader(async () => {
    const found = await readKey(path, revision);
    if (kv && !found) return vanished();
    if (kv && found.mod_revision !== kv.mod_revision) announce(`${readable(path)} has changed: revision ${found.mod_revision}`);
    kv = found;
    if (kv) fill(since, when({ revision: kv.mod_revision }));
    show();
    if (kv && !revision) loadAuthor();
  });

  const loadAuthor = loader(async () => {
    const [change] = (await get(`v1/changes?key=${path}&limit=1&values=false`)).changes;
    if (change && change.revision === kv?.mod_revision) fill(since, 'Modified ', when(change));
  }, 'The time of the last change is missing');

  function vanished() {
    body.classList.add('old');
    body.prepend(h('p', { class: 'error' }, 'The key was deleted. Its last value is shown. ', link('History', `#/history/${path}`)));
    kv = undefined;
  }

  function show() {
    body.classList.remove('old');
    if (!kv) return fill(body, absent());
    const { text, bytes } = valueOf(kv);
    const kind = text === undefined ? 'binary' : kindOf(text, path);
    const isLaidOut = kind === 'JSON' && !asStored && formatJson(text) !== text;
    const shown = text === undefined ? hexdump(bytes) : (isLaidOut ? formatJson(text) : text).slice(0, MAX_SHOWN);
    fill(body,
      revision && h('p', { class: 'notice' }, `Value at revision ${revision}. `, link('Current value', `#/value/${path}`),
        mayWrite(path) && [' · ', link('Restore', `#/edit/${path}?from=${revision}`)]),
      actions(text, bytes),
      since,
      h('p', { class: 'facts' }, `${kind} · ${size(bytes.length)} · ${plural(kv.version, 'version')} since revision ${kv.create_revision}`,
        kv.lease && [' · attached to ', link(`lease ${kv.lease}`, `#/leases/${kv.lease}`)]),
      h('pre', { class: 'value', tabindex: '0', 'aria-label': 'Value' }, text === '' ? h('span', { class: 'quiet' }, '(empty)') : coloured(visibleText(shown), kind)),
      shown.length === MAX_SHOWN && h('p', { class: 'quiet' }, 'The display is truncated. Download the value to see all of it.'),
      kind === 'JSON' && (isLaidOut || asStored) && button(asStored ? 'Show formatted' : 'Show raw', () => {
        asStored = !asStored;
        show();
      }, { class: 'quiet small' }));
  }

  function actions(text, bytes) {
    const address = new URL(urlOf(path), document.baseURI).href;
    const sign = loggedIn() ? ' -H "Authorization: Bearer $METCD_TOKEN"' : '';
    return h('div', { class: 'actions' },
      mayWrite(path) && !revision && link('Edit', `#/edit/${path}?shown=${kv.mod_revision}`, { class: 'button primary' }),
      link('History', `#/history/${path}`, { class: 'button' }),
      text !== undefined && button('Copy', () => copy(text, 'the value')),
      button('Download', () => download(bytes, readable(path).split('/').pop() || 'value')),
      button('Copy as curl', () => copy(`curl${sign} '${address}${revision ? `?revision=${revision}` : ''}'`, 'the command')),
      mayWrite(path) && !revision && writeButton('Delete…', remove, { class: 'danger' }));
  }

  const absent = () => [
    h('p', {}, 'The key does not exist', revision && ` at revision ${revision}`, '.'),
    h('div', { class: 'actions' }, link('History', `#/history/${path}`, { class: 'button' }),
      mayWrite(path) && link('Create', `#/edit/${path}`, { class: 'button' })),
  ];

  async function remove() {
    if (!kv) return notify('The key is already deleted.');
    await deleteKey(path, kv);
    load();
  }

  load();
  return {
    title: readable(path),
    node: [crumbs(path), body],
    path,
    changed: keys => !revision && (!keys || keys.has(path)) && load(),
  };
}

