// Encoding and formatting. Keys and values are bytes. The web UI represents a key as a path: percent-encoded, except for `/`.
// The encoding is canonical, so paths can be compared as strings and used in URLs directly.

const decoder = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });
const percent = byte => '%' + byte.toString(16).toUpperCase().padStart(2, '0');

/** @param {Uint8Array} bytes */
export const pathOf = bytes =>
  Array.from(bytes, byte => (/[\w.~/-]/.test(String.fromCharCode(byte)) ? String.fromCharCode(byte) : percent(byte))).join('');

/** Encodes text as a path. */
export const typedPath = text => pathOf(new TextEncoder().encode(text));

/** Decodes a path. Also accepts non-canonical input from the address bar. */
export function bytesOf(path) {
  const bytes = [];
  for (const [piece, hex] of path.matchAll(/%([0-9a-f]{2})|[^%]+|%/gi)) {
    if (hex) bytes.push(parseInt(hex, 16));
    else bytes.push(...new TextEncoder().encode(piece));
  }
  return Uint8Array.from(bytes);
}

/** Returns the JSON field `name` or `name_base64` as a path, or undefined if both are absent. */
export function pathIn(object, name) {
  if (object[name] !== undefined) return typedPath(object[name]);
  return object[`${name}_base64`] === undefined ? undefined : pathOf(fromBase64(object[`${name}_base64`]));
}

/** The key of a KV object or a folder. */
export const keyOf = kv => pathIn(kv, 'key');

/** Decodes UTF-8. Returns undefined for invalid input. */
export function decode(bytes) {
  try {
    return decoder.decode(bytes);
  } catch {
    return undefined;
  }
}

/** @param {string} char */
function symbolOf(char) {
  const code = char.codePointAt(0) ?? 0;
  return code < 0x20 ? String.fromCharCode(0x2400 + code) : `\\u{${code.toString(16)}}`;
}

/** Control characters and other invisible characters, except the space, and U+200C and U+200D, which scripts and emoji need. */
const INVISIBLE = /(?![ \u200c\u200d])[\p{Cc}\p{Cf}\p{Z}]/gu;

/**
 * Formats a name for display. Invisible characters appear as symbols, or as codes such as `\u{a0}`. A space appears as `␣` unless it is
 * a single space between words.
 * @param {string} text
 */
export const visible = text => text.replace(INVISIBLE, symbolOf).replace(/(?<![^ /]) | (?![^ /])/g, '␣');

/**
 * Formats a line of a diff like a name, but keeps its indentation and marks only its trailing spaces.
 * @param {string} line
 */
export function visibleLine(line) {
  const end = line.trimEnd().length;
  return (line.slice(0, end) + line.slice(end).replaceAll(' ', '␣')).replace(INVISIBLE, char => symbolOf(char) + (char === '\t' ? char : ''));
}

/**
 * Formats a value for display. Control characters appear as symbols, except tabs and line endings.
 * @param {string} text
 */
export const visibleText = text => text.replace(/(?![\t\n]|\r\n)\p{Cc}/gu, symbolOf);

/** Whether an input is a name or its display. A keyboard produces only one Unicode form of an accent. */
export const confirms = (input, name) => visible(input).normalize() === visible(name).normalize();

/** Formats a key like `visible`. Invalid UTF-8 appears as `\xff`. */
export function readable(path) {
  const bytes = bytesOf(path);
  return visible(decode(bytes) ?? Array.from(bytes, byte => (byte < 128 ? String.fromCharCode(byte) : '\\x' + byte.toString(16))).join(''));
}

/** Formats the name of a key within its folder. */
export const nameIn = (path, prefix) => readable(path.slice(prefix.length)) || '(same name as the folder)';

/** Returns the URL of a key. Browsers normalize `.` and `..` segments, and some proxies `//`. In such keys, slashes are sent as `%2F`. */
export function urlOf(path, route = 'v1/kv/') {
  const folds = /(^|\/)(\.{0,2})(\/|$)/.test(path);
  return route + (folds ? path.replaceAll('/', '%2F') : path);
}

/** Returns the JSON field `name` or `name_base64` for a key or value. */
export function field(name, bytes) {
  const text = decode(bytes);
  if (text !== undefined) return { [name]: text };
  let binary = '';
  for (let at = 0; at < bytes.length; at += 8192) binary += String.fromCharCode(...bytes.subarray(at, at + 8192));
  return { [`${name}_base64`]: btoa(binary) };
}

export const fromBase64 = text => Uint8Array.from(atob(text), char => char.charCodeAt(0));

/** Returns the value of a KV object as bytes and, if it is UTF-8, as text. */
export function valueOf(kv) {
  if (kv.value_base64 !== undefined) return { bytes: fromBase64(kv.value_base64) };
  return { text: kv.value, bytes: new TextEncoder().encode(kv.value) };
}

export const sameBytes = (a, b) => a.length === b.length && a.every((byte, at) => byte === b[at]);

/** Formats 16 bytes per line, like `hexdump -C`. */
export function hexdump(bytes, most = 4096) {
  const lines = [];
  for (let at = 0; at < Math.min(bytes.length, most); at += 16) {
    const row = [...bytes.subarray(at, at + 16)];
    const hex = row.map(byte => byte.toString(16).padStart(2, '0')).join(' ');
    const text = row.map(byte => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : '.')).join('');
    lines.push(`${at.toString(16).padStart(8, '0')}  ${hex.padEnd(47)}  ${text}`);
  }
  if (bytes.length > most) lines.push(`… ${size(bytes.length - most)} more`);
  return lines.join('\n');
}

export const shortened = (text, most) => (text.length > most ? `${text.slice(0, most)}…` : text);
export const number = n => n.toLocaleString('en');
export const plural = (n, word) => `${number(n)} ${word}${n === 1 ? '' : 's'}`;

export function size(bytes) {
  if (bytes < 1024) return plural(bytes, 'byte');
  const unit = bytes < 1 << 20 ? 'KiB' : bytes < 1 << 30 ? 'MiB' : 'GiB';
  const by = { KiB: 1 << 10, MiB: 1 << 20, GiB: 1 << 30 }[unit];
  return `${(bytes / by).toFixed(1)} ${unit}`;
}

/** Formats a duration: `1.4 s`, `12 min`, `3 h`, `5 days`. */
export function duration(seconds) {
  if (seconds < 10) return `${Number(Math.max(0, seconds).toFixed(1))} s`;
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172800) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} days`;
}

/** Formats an RFC 3339 timestamp as age and local time. */
export function moment(time) {
  const at = new Date(time);
  const isToday = at.toDateString() === new Date().toDateString();
  const clock = at.toLocaleString(undefined, isToday ? { timeStyle: 'medium' } : { dateStyle: 'medium', timeStyle: 'short' });
  return `${duration(Math.round((Date.now() - at.getTime()) / 1000))} ago (${clock})`;
}
