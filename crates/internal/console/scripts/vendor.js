// Copies the libraries of the page from node_modules to ui/vendor, unchanged. Run it as `npm run vendor`.

import { cpSync, rmSync } from "node:fs";
import { fileURLToPath } from "node:url";

export const PACKAGES = fileURLToPath(new URL("../node_modules/", import.meta.url));
export const VENDOR = fileURLToPath(new URL("../ui/vendor/", import.meta.url));

export const FILES = [
  "diff/LICENSE",
  "diff/libesm/diff/array.js",
  "diff/libesm/diff/base.js",
  "diff/libesm/util/yield.js",
  "htm/LICENSE",
  "htm/dist/htm.module.js",
  "preact/LICENSE",
  "preact/dist/preact.umd.js",
  "preact/hooks/dist/hooks.umd.js",
  "uplot/LICENSE",
  "uplot/dist/uPlot.iife.min.js",
  "uplot/dist/uPlot.min.css",
];

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  rmSync(VENDOR, { recursive: true, force: true });
  for (const file of FILES) cpSync(PACKAGES + file, VENDOR + file);
}
