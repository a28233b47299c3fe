// Helpers of the seeded tests, which run without a browser.

import assert from 'node:assert/strict';
import { createHash } from 'node:crypto';
import { cpSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { pathToFileURL } from 'node:url';

/** Returns a function that selects a pseudorandom element of an array. */
export function seeded(seed) {
  let state = createHash('sha256').update(String(seed)).digest().readUInt32LE();
  return items => {
    state = (Math.imul(state, 1664525) + 1013904223) >>> 0;
    return items[Math.floor(state / 2 ** 32 * items.length)];
  };
}

/** Imports a module of ui/ with a replacement in its source. The copy also gets the package.json that Node.js needs for modules. */
export async function importUi(name, from = '', to = '') {
  const directory = mkdtempSync(join(tmpdir(), 'metcd-ui-'));
  try {
    cpSync(new URL('../../ui', import.meta.url), directory, { recursive: true });
    writeFileSync(join(directory, 'package.json'), '{"type":"module"}');
    const file = join(directory, name);
    const source = readFileSync(file, 'utf8');
    assert.ok(source.includes(from), `${name} has no ${from}`);
    writeFileSync(file, source.replace(from, to));
    return await import(pathToFileURL(file));
  } finally {
    rmSync(directory, { recursive: true });
  }
}
