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
  "js-yaml/LICENSE",
  "js-yaml/dist/browser/js-yaml.umd.min.js",
  "preact/LICENSE",
  "preact/dist/preact.umd.js",
  "preact/hooks/dist/hooks.umd.js",
  "prism-code-editor/LICENSE",
  "prism-code-editor/dist/core-BIWFpCIO.js",
  "prism-code-editor/dist/core-Dr0o9A-8.js",
  "prism-code-editor/dist/index.js",
  "prism-code-editor/dist/layout.css",
  "prism-code-editor/dist/patterns-DSInPV_c.js",
  "prism-code-editor/dist/prism/languages/json.js",
  "prism-code-editor/dist/prism/languages/yaml.js",
  "prism-code-editor/dist/shared-oTKIFAwH.js",
];

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  rmSync(VENDOR, { recursive: true, force: true });
  for (const file of FILES) cpSync(PACKAGES + file, VENDOR + file);
}
