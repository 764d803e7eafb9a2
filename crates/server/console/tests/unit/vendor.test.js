import assert from "node:assert/strict";
import { readdirSync, readFileSync, statSync } from "node:fs";
import { test } from "node:test";

import { copyOf, FILES, VENDOR } from "../../scripts/vendor.js";

test("ui/vendor has exactly the files of the pinned packages", () => {
  const present = readdirSync(VENDOR, { recursive: true }).filter((file) => statSync(VENDOR + file).isFile());
  assert.deepEqual(present.sort(), FILES.toSorted());
  for (const file of FILES) {
    assert.ok(readFileSync(VENDOR + file, "utf8") === copyOf(file), `${file} differs: run \`npm run vendor\``);
  }
});
