// Tests typical use of etcd3, a grpc-js client: node etcd3_test.js http://HOST:PORT,http://…

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { Etcd3 } = require("etcd3");

const tests = {
  async keys(client) {
    await client.put("js/a").value("1");
    await client.put("js/b").value("2");
    assert.deepEqual(await client.getAll().prefix("js/").sort("Key", "Descend").strings(), { "js/b": "2", "js/a": "1" });
    assert.equal(await client.get("js/none").string(), null);
    const swapped = await client.if("js/a", "Value", "==", "1").then(client.put("js/a").value("3")).else(client.get("js/a")).commit();
    assert.equal(swapped.succeeded, true);
    assert.equal((await client.delete().prefix("js/")).deleted, "2");
  },

  async leases(client) {
    const lease = client.lease(100);
    await lease.put("js/leased").value("1");
    await lease.keepaliveOnce();
    await lease.revoke();
    assert.equal(await client.get("js/leased").string(), null);
  },

  async watches(client) {
    const watcher = await client.watch().prefix("js/w").create();
    const seen = [];
    watcher.on("put", (kv) => seen.push(kv.value.toString()));
    const gone = once(watcher, "delete");
    for (const value of ["0", "1", "2"]) await client.put("js/w").value(value);
    await client.delete().key("js/w");
    await gone;
    assert.deepEqual(seen, ["0", "1", "2"]);
    await watcher.cancel();
  },

  async locks(client) {
    const lock = client.lock("js/lock");
    await lock.acquire();
    await assert.rejects(client.lock("js/lock").acquire());
    await lock.release();
    await client.lock("js/lock").do(() => {});
  },

  async elections(client) {
    const election = client.election("js/election", 10);
    const campaign = election.campaign("me");
    await once(campaign, "elected");
    assert.equal(await election.leader(), "me");
    await campaign.resign();
  },
};

async function main() {
  const client = new Etcd3({ hosts: process.argv[2].split(",") });
  for (const [name, test] of Object.entries(tests)) {
    await test(client);
    console.log("ok     etcd3:", name);
  }
  client.close();
}

const late = setTimeout(() => {
  console.error("timed out after a minute");
  process.exit(1);
}, 60_000);
main().then(
  () => clearTimeout(late),
  (error) => {
    console.error(error);
    process.exit(1);
  },
);
