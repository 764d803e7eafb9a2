// A cluster of real servers, and a client for its JSON gateway.

import { spawn } from "node:child_process";
import { randomInt } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";

import { Gateway } from "../../ui/lib/gateway.js";

/** Only a test that fails waits this long. */
export const DEADLINE_MS = 120_000;

/** Returns the first truthy result of `probe`. Tries again if the cluster is unavailable. */
export async function until(what, probe) {
  for (const start = Date.now(); Date.now() - start < DEADLINE_MS; await setTimeout(50)) {
    try {
      const result = await probe();
      if (result) return result;
    } catch (error) {
      if (!error.isTransient) throw error;
    }
  }
  throw new Error(`timed out waiting for ${what}`);
}

/** Returns addresses that stay free while a member is down, because no other program uses their loopback address. */
export async function freeAddresses(count) {
  const host = `127.${randomInt(1, 255)}.${randomInt(256)}.${randomInt(1, 255)}`;
  const servers = Array.from({ length: count }, () => createServer().listen(0, host));
  await Promise.all(servers.map((server) => once(server, "listening")));
  const addresses = servers.map((server) => `${host}:${server.address().port}`);
  await Promise.all(servers.map((server) => once(server.close(), "close")));
  return addresses;
}

class Member {
  #flags;
  #process = null;
  #log = "";

  constructor(name, address, flags) {
    this.name = name;
    this.address = address;
    this.gateway = new Gateway(`http://${address}/v3/`);
    this.#flags = flags;
  }

  /** Returns the standard output. */
  start() {
    const program = process.env.STENTOR_TEST_SERVER;
    if (!program) throw new Error("STENTOR_TEST_SERVER is not set: run `cargo xtask console`");
    const child = spawn(program, this.#flags, { stdio: ["ignore", "pipe", "pipe"] });
    child.stderr.on("data", (text) => (this.#log = (this.#log + text).slice(-4000)));
    child.on("exit", (status) => {
      if (status !== null) throw new Error(`${this.name} has exited with status ${status}:\n${this.#log}`);
    });
    process.on("exit", () => child.kill("SIGKILL"));
    this.#process = child;
    return child.stdout;
  }

  /** Kills the process with SIGKILL. */
  async kill() {
    if (this.#process?.kill("SIGKILL")) await once(this.#process, "exit");
  }

  /** Waits until the member has a leader. */
  async ready() {
    await until(this.name, () => this.gateway.call("kv/range", { key: btoa("ready") }));
  }

  /** Makes a call that may be repeated if the cluster is unavailable. */
  call(path, request) {
    return until(path, () => this.gateway.call(path, request));
  }

  /** Writes byte strings, or a value as JSON. Returns the revision. */
  async put(key, value, fields = {}) {
    const bytes = typeof value === "string" ? value : JSON.stringify(value);
    return Number((await this.call("kv/put", { key: btoa(key), value: btoa(bytes), ...fields })).header.revision);
  }

  /** Writes up to 128 pairs in one transaction. */
  async putAll(pairs) {
    const success = pairs.map(([key, value]) => ({ request_put: { key: btoa(key), value: btoa(value) } }));
    await this.call("kv/txn", { success });
  }

  async delete(key) {
    await this.call("kv/deleterange", { key: btoa(key) });
  }

  /** Returns `{ value, lease }`, or null if the key doesn't exist. */
  async get(key) {
    const { kvs } = await this.call("kv/range", { key: btoa(key) });
    return kvs ? { value: atob(kvs[0].value ?? ""), lease: kvs[0].lease } : null;
  }
}

/** Starts a member for each list of additional flags, or function from `{ client, directory }` to one. Returns `{ members, stop }`. */
export async function startCluster(flagsOfMembers) {
  const directory = mkdtempSync(join(tmpdir(), "stentor-console-"));
  const addresses = await freeAddresses(flagsOfMembers.length * 2);
  const plans = flagsOfMembers.map((flags, index) => ({
    name: `node-${index + 1}`,
    client: addresses[index * 2],
    peer: addresses[index * 2 + 1],
    flags,
  }));
  const members = plans.map(
    ({ name, client, peer, flags }) =>
      new Member(name, client, [
        `--name=${name}`,
        `--data-dir=${join(directory, name)}`,
        `--listen-client-urls=http://${client}`,
        `--advertise-client-urls=http://${client},http://${name}:2379`,
        `--listen-peer-urls=http://${peer}`,
        `--initial-advertise-peer-urls=http://${peer}`,
        `--initial-cluster=${plans.map(({ name, peer }) => `${name}=http://${peer}`).join(",")}`,
        "--bcrypt-cost=4",
        ...(typeof flags === "function" ? flags({ client, directory }) : flags),
      ]),
  );
  for (const member of members) member.start();
  await Promise.all(members.map((member) => member.ready()));

  async function stop() {
    await Promise.all(members.map((member) => member.kill()));
    rmSync(directory, { recursive: true, force: true });
  }
  return { members, stop };
}

/** Starts a relay of a member. */
export async function startRelay(name, source, flags = []) {
  const [address] = await freeAddresses(1);
  const relay = new Member(name, address, [
    "relay",
    `--source=http://${source.address}`,
    `--listen-client-urls=http://${address}`,
    `--advertise-client-urls=http://${address},http://${name}:2379`,
    ...flags,
  ]);
  relay.start();
  await relay.ready();
  return relay;
}

/** Starts `stentor demo`. Returns its member, whose `fragment` is that of the URL that it prints. */
export async function startDemo() {
  const [address] = await freeAddresses(1);
  const demo = new Member("localhost", address, ["demo", "--listen", address]);
  for await (const line of createInterface(demo.start())) {
    if (line.trim().startsWith(`http://${address}/ui`)) return Object.assign(demo, { fragment: new URL(line).hash });
  }
  throw new Error("the demo has printed no URL");
}
