// Browser and API helpers for the tests.

export const put = (member, key, body, query = '') => fetch(`${member.url}/v1/kv/${key}${query}`, { method: 'PUT', body });

export async function read(member, key) {
  const response = await fetch(`${member.url}/v1/kv/${key}`, { headers: { accept: 'application/json' } });
  return response.ok ? response.json() : undefined;
}

export const open = (page, member, view) => page.goto(`${member.url}/ui${view}`);
export const button = (page, name) => page.getByRole('button', { name, exact: false });
export const tree = page => page.getByRole('navigation', { name: 'Keys' });
export const area = page => page.getByRole('textbox', { name: 'Value' });
export const shows = (page, text) => page.getByText(text).first().waitFor();
