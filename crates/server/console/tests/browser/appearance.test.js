// Each view on a laptop and on a phone, light and dark. These tests also take the pictures of the documentation.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";

import { findViolations, press, screenshot, SCREENSHOTS, see, startBrowser } from "./browser.js";
import { startDemo } from "./cluster.js";

const SETTINGS = "/config/checkout/settings";
const LAPTOP = { width: 1200, height: 720 };
const PHONE = { width: 375, height: 720 };

/** The fragment of each scene, and what to do and wait for there. */
const SCENES = {
  live: ["live", (page) => Promise.all([see(page, ".change", "/orders/"), page.locator(".chart svg").waitFor()])],
  changes: ["changes?prefix=/config/&since=10m", (page) => see(page, ".line.added", "orders-replica")],
  restore: [
    "changes?prefix=/config/&since=15m&user=bob",
    (page) => press(page, "Undo…").then(() => see(page, "dialog .added", "orders-primary")),
  ],
  tree: ["keys", (page) => see(page, "[role=treeitem]", "config/")],
  search: ["keys?find=checkout&values=true", (page) => see(page, ".footnote", "found in")],
  keys: [`keys?key=${SETTINGS}&show=diff`, (page) => see(page, ".line.added", "orders-replica")],
  editor: [
    "keys?key=/config/search/ranking.yaml",
    (page) => press(page, "Edit").then(() => see(page, ".validity", "Valid YAML")),
  ],
  everything: ["changes", (page) => see(page, ".facets", "/orders/")],
  leases: ["leases", (page) => Promise.all([see(page, ".queue", "holder"), see(page, "td", "/services/")])],
  review: [
    `keys?key=${SETTINGS}`,
    async (page) => {
      await press(page, "Edit");
      await page.getByRole("textbox", { name: "Value" }).fill('{"replicas": 7,, oops');
      await press(page, "Review");
    },
  ],
  conflict: [
    "keys?key=/config/search/ranking.yaml",
    async (page) => {
      await press(page, "Edit");
      const value = page.getByRole("textbox", { name: "Value" });
      const text = await value.inputValue();
      await value.fill(`# Mine\n${text}`);
      await demo.put("/config/search/ranking.yaml", `${text}# Theirs\n`);
      await press(page, "Review");
      await press(page, "Save");
      await see(page, ".theirs", "# Theirs");
    },
  ],
  watchers: ["watchers", (page) => see(page, "tr.slow", "analytics")],
  usage: ["usage", (page) => see(page, "td", "/config/")],
  clients: ["clients", (page) => see(page, "td", "127.0.0.1")],
  cluster: ["cluster", (page) => Promise.all([see(page, "td", "leader"), see(page, ".accounts", "operator")])],
};
const DOCUMENTED = { live: "dark", changes: "light", keys: "light", leases: "light", watchers: "light" };

let demo, browser;

before(async () => {
  demo = await startDemo();
  browser = await startBrowser([demo]);
});

after(async () => {
  await browser?.stop();
  await demo?.kill();
});

/** Returns the cells, fields and buttons that reach beyond the screen, apart from lists that are meant to be swiped. */
function findCutOff() {
  const isCut = (element) =>
    element.getBoundingClientRect().right > innerWidth && !element.closest(".versions, .facets");
  const width = document.documentElement.scrollWidth;
  const cut = [...document.querySelectorAll("td, button, input, nav a")]
    .filter(isCut)
    .map(({ outerHTML }) => outerHTML);
  return width > 375 ? [`the page is ${width} wide`, ...cut] : cut;
}

test("every view is accessible and fits a phone", async (t) => {
  const page = await browser.open(t, demo, "#/cluster", { deviceScaleFactor: SCREENSHOTS ? 1.5 : 1 });
  for (const [name, [fragment, prepare]] of Object.entries(SCENES)) {
    await t.test(name, async () => {
      await page.setViewportSize(LAPTOP);
      await page.evaluate((hash) => (location.hash = hash), `#/${fragment}`);
      await prepare(page);
      const problems = [];
      for (const [device, viewport] of Object.entries({ laptop: LAPTOP, phone: PHONE })) {
        await page.setViewportSize(viewport);
        for (const colorScheme of ["light", "dark"]) {
          await page.emulateMedia({ colorScheme });
          // Only the colours differ in the dark.
          const options = colorScheme === "dark" ? { runOnly: ["color-contrast", "link-in-text-block"] } : {};
          if (device === "laptop") problems.push(...(await findViolations(page, options)));
          const isDocumented = device === "laptop" && DOCUMENTED[name] === colorScheme;
          await screenshot(page, `${name}-${device}-${colorScheme}`, isDocumented && name);
        }
      }
      problems.push(...(await page.evaluate(findCutOff)));
      // An edit would stay open in the next scene.
      if (await page.getByRole("dialog").count()) await press(page, "Cancel");
      assert.deepEqual(problems, []);
    });
  }
});
