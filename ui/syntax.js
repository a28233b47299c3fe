// Syntax highlighting for JSON and YAML.

import { h } from './dom.js';
import { isJson } from './json.js';

const TOKEN = /("(?:[^"\\]|\\.)*")(\s*:)?|(-?\d[\d.eE+-]*)|(true|false|null)|([{}[\],:])|\s+|./gs;
const MAX_COLOURED = 200000;

/** Detects the format of a value. */
export function kindOf(text, path) {
  if (isJson(text)) return 'JSON';
  if (/\.ya?ml$/.test(path) || /^(---\n|[\w.-]+:( .*)?\n( |-|[\w.-]+:))/.test(text)) return 'YAML';
  return 'text';
}

/** Returns highlighted nodes. Plain or very long text is returned unchanged. */
export function coloured(text, kind) {
  if (text.length > MAX_COLOURED || kind === 'text') return [text];
  return kind === 'JSON' ? json(text) : yaml(text);
}

const span = (kind, text) => h('span', { class: `t-${kind}` }, text);

function json(text) {
  const out = [];
  for (const [all, string, colon, digits, word] of text.matchAll(TOKEN)) {
    if (string) out.push(span(colon ? 'name' : 'string', string), colon ?? '');
    else if (digits || word) out.push(span('number', all));
    else out.push(all);
  }
  return out;
}

function yaml(text) {
  const out = [];
  for (const line of text.split(/(?<=\n)/)) {
    const [, indent, name, rest] = /^([\s-]*)((?:[\w./-]+|"[^"]*")(?=:\s))?(.*)$/s.exec(line);
    const [, value, comment] = /^(.*?)((?:^|\s)#.*)?$/s.exec(rest);
    out.push(indent, name ? span('name', name) : '', value, comment ? span('comment', comment) : '');
  }
  return out;
}
