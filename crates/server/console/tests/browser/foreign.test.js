// What pages of other sites can do with the server, through the browser.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, test } from "node:test";

import { chromium } from "playwright-core";

import { see } from "./browser.js";
import { DEADLINE_MS, freeAddresses, startCluster } from "./cluster.js";

const directory = mkdtempSync(join(tmpdir(), "stentor-foreign-"));
const [certPath, keyPath] = ["root.crt", "root.key"].map((name) => join(directory, name));
let cluster, member, site, browser, secure, foreign, trusted;

/** Creates a CA, and a certificate for `root` that the server uses too. */
function createCertificates() {
  const request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1";
  const create = (flags) =>
    execFileSync("openssl", `${request} ${flags}`.split(" "), { cwd: directory, stdio: "pipe" });
  create("-subj /CN=ca -keyout ca.key -out ca.crt");
  create("-subj /CN=root -keyout root.key -out root.crt -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE");
}

before(async () => {
  createCertificates();
  // A real server, since Chromium keeps pages of unknown networks away from loopback.
  site = createServer((_, response) => response.setHeader("Content-Type", "text/html").end("<p>A page"));
  await once(site.listen(0, "127.0.0.1"), "listening");
  [foreign, trusted] = ["127.0.0.1", "localhost"].map((host) => `http://${host}:${site.address().port}`);
  secure = `https://${(await freeAddresses(1))[0]}`;
  const flags = ({ client }) => [
    `--listen-client-urls=http://${client},${secure}`,
    `--cert-file=${certPath}`,
    `--key-file=${keyPath}`,
    `--trusted-ca-file=${join(directory, "ca.crt")}`,
    "--client-cert-auth",
    `--cors=${trusted}`,
  ];
  cluster = await startCluster([flags]);
  [member] = cluster.members;
  await member.put("secret", "hidden");
  browser = await chromium.launch({
    executablePath: process.env.STENTOR_TEST_CHROMIUM,
    args: ["--disable-gpu", `--host-resolver-rules=MAP rebound.example ${member.address}`],
    timeout: DEADLINE_MS,
  });
});

after(async () => {
  await browser?.close();
  await cluster?.stop();
  site?.close();
  rmSync(directory, { recursive: true, force: true });
});

async function open(t, url, options = {}) {
  const context = await browser.newContext(options);
  t.after(() => context.close());
  context.setDefaultTimeout(DEADLINE_MS);
  const page = await context.newPage();
  await page.goto(url);
  return page;
}

/** Lets a page try every way to read and write at `server`. Returns the names of those that worked. */
async function attack(page, server) {
  const worked = await page.evaluate(async (server) => {
    const post = (path, body, options) => fetch(server + path, { method: "POST", body, ...options });
    const put = (key, options) => post("/v3/kv/put", JSON.stringify({ key: btoa(key) }), options);
    const reads = async (response, text) => (await (await response).text()).includes(text);
    const opens = (source) =>
      new Promise((opened, failed) => Object.assign(source, { onopen: opened, onerror: failed }));
    const [range, watch] = [JSON.stringify({ key: btoa("secret") }), `${server}/watch?key=secret&rev=1`];
    const disguise = { "Accept-Language": "", "User-Agent": "curl/8.5.0", "Sec-Fetch-Mode": "cors" };
    const grpc = { headers: { "Content-Type": "application/grpc" } };
    const reading = {
      range: () => reads(post("/v3/kv/range", range), btoa("hidden")),
      disguised: () => reads(fetch(`${watch}&wait=true`, { headers: disguise, referrer: "" }), "hidden"),
      metrics: () => reads(fetch(`${server}/metrics`), "etcd_"),
      events: () => opens(new EventSource(watch)),
      socket: () => opens(new WebSocket(`${server.replace("http", "ws")}/v3/watch`)),
    };
    await Promise.allSettled([
      put("json"),
      put("blind", { mode: "no-cors", credentials: "include" }),
      post("/etcdserverpb.KV/Put", "\0\0\0\0\x06\x0a\x04grpc", grpc),
    ]);
    const results = await Promise.allSettled(Object.values(reading).map((read) => read()));
    return Object.keys(reading).filter((_, index) => results[index].value);
  }, server);
  for (const key of ["json", "blind", "grpc"]) {
    if (await member.get(key)) worked.push(key);
    await member.delete(key);
  }
  return worked;
}

test("a page of another origin can do nothing", async (t) => {
  assert.deepEqual(await attack(await open(t, foreign), `http://${member.address}`), []);
});

test("a page can do nothing after DNS rebinding", async (t) => {
  // The refusal has the origin that the attacker's page would have.
  const origin = "http://rebound.example:2379";
  assert.deepEqual(await attack(await open(t, `${origin}/version`), origin), []);
});

test("--cors lets a page in", async (t) => {
  const worked = await attack(await open(t, trusted), `http://${member.address}`);
  assert.deepEqual(worked, ["range", "disguised", "metrics", "events", "socket", "json", "blind"]);
});

test("only the console acts with the browser's certificate", async (t) => {
  await member.call("auth/user/add", { name: "root", password: "password" });
  await member.call("auth/user/grant", { user: "root", role: "root" });
  await member.call("auth/enable", {});
  await member.gateway.logIn("root", "password");
  const options = { ignoreHTTPSErrors: true, clientCertificates: [{ origin: secure, certPath, keyPath }] };
  const page = await open(t, foreign, options);
  assert.deepEqual(await attack(page, secure), []);

  await page.evaluate((link) => void (location.href = link), `${secure}/ui#/keys?key=secret`);
  await see(page, ".code", "hidden");
  // The same attempts work from the server's own origin.
  await page.goto(`${secure}/version`);
  assert.equal((await attack(page, secure)).length, 8);
});
