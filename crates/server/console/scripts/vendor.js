// Copies the libraries of the page from node_modules to ui/vendor. Run it as `npm run vendor`.

import { mkdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { dirname } from "node:path";
import { fileURLToPath } from "node:url";

const PACKAGES = fileURLToPath(new URL("../node_modules/", import.meta.url));
export const VENDOR = fileURLToPath(new URL("../ui/vendor/", import.meta.url));

export const FILES = [
  "diff/LICENSE",
  "diff/libesm/diff/array.js",
  "diff/libesm/diff/base.js",
  "diff/libesm/util/yield.js",
  "htm/LICENSE",
  "htm/dist/htm.module.js",
  "js-yaml/LICENSE",
  "js-yaml/dist/browser/js-yaml.umd.min.js",
  "preact/LICENSE",
  "preact/dist/preact.mjs",
  "preact/hooks/dist/hooks.mjs",
  "prism-code-editor/LICENSE",
  "prism-code-editor/dist/core-C8nGNZsj.js",
  "prism-code-editor/dist/core-DUFryJRF.js",
  "prism-code-editor/dist/index.js",
  "prism-code-editor/dist/layout.css",
  "prism-code-editor/dist/patterns-DOeS6q_I.js",
  "prism-code-editor/dist/prism/languages/json.js",
  "prism-code-editor/dist/prism/languages/yaml.js",
  "prism-code-editor/dist/shared-CTMtlanN.js",
];

/**
 * Returns the text of a file's copy. Only one import differs from the package: Preact's hooks import Preact by name.
 * That would need an import map, which is an inline script, and the Content-Security-Policy forbids those.
 */
export function copyOf(file) {
  return readFileSync(PACKAGES + file, "utf8").replace('from"preact"', 'from"../../dist/preact.mjs"');
}

if (import.meta.main) {
  rmSync(VENDOR, { recursive: true, force: true });
  for (const file of FILES) {
    mkdirSync(dirname(VENDOR + file), { recursive: true });
    writeFileSync(VENDOR + file, copyOf(file));
  }
}
