import assert from "node:assert/strict";
import { test } from "node:test";

import { fromText } from "../../ui/lib/bytes.js";
import { jsonLines, jsonSpans } from "../../ui/lib/json.js";
import { readFields } from "../../ui/lib/protobuf.js";
import { describeText, FORMATS, formatsOf, preview } from "../../ui/lib/values.js";
import { kubernetesObject, message, pod } from "../encode.js";

const POD = pod("web", "nginx:1.27", "worker-1");

test("formats are recognised", () => {
  const values = [POD, '{"a":1}', "{not json", "42", "", "\0\x01", "k8s\0\xff"];
  assert.deepEqual(
    values.map((value) => formatsOf(value)[0]),
    ["kubernetes", "json", "text", "text", "text", "hex", "hex"],
  );
});

test("JSON is indented like JSON.stringify does it", () => {
  const value = { a: [], b: {}, c: [1, [{}], { 'd"': "e\\,:{" }], f: null };
  assert.equal(jsonLines(JSON.stringify(value)).join("\n"), JSON.stringify(value, null, 2));
});

test("JSON keeps its large numbers and the order of its keys", () => {
  assert.deepEqual(jsonLines('{"2":18446744073709551615,"1":1.0}'), [
    "{",
    '  "2": 18446744073709551615,',
    '  "1": 1.0',
    "}",
  ]);
});

test("highlighting keeps the text, even if it was cut off", () => {
  const spans = jsonSpans('{"a": true, "b": "cut');
  assert.equal(spans.map(({ text }) => text).join(""), '{"a": true, "b": "cut');
  assert.deepEqual(spans.map(({ kind }) => kind).filter(Boolean), ["name", "literal", "name", "string"]);
});

test("a pod is shown with the names of its fields", () => {
  const expected = `apiVersion: v1
kind: Pod
metadata:
  name: web
  namespace: shop
  creationTimestamp: 2023-11-14T22:13:20Z
  labels:
    app: checkout
spec:
  container:
    name: app
    image: nginx:1.27
  restartPolicy: Always
  nodeName: worker-1
status:
  phase: Running`;
  assert.equal(FORMATS.kubernetes.lines(POD).join("\n"), expected);
  assert.equal(preview(POD)[0].text, "v1 Pod web");
});

test("unknown fields are shown with their numbers", () => {
  const value = kubernetesObject("v1", "constructor", [2, message([1, 300], [2, "text"])]);
  assert.deepEqual(FORMATS.kubernetes.lines(value).slice(2), ["#2:", "  #1: 300", "  #2: text"]);
});

test("malformed protobuf is refused", () => {
  for (const bytes of ["\x08", "\x0a\x05abc", "\x00\x00", "\x0b", "\x0d\x01", `\x0a${"\xff".repeat(9)}\x01`]) {
    assert.equal(readFields(bytes), null);
  }
  assert.deepEqual(readFields("\x0d\x01\x02\x00\x00"), [{ number: 1, value: 513n }]);
});

test("damaged and deeply nested objects can be shown", () => {
  const nested = Array(2000)
    .fill()
    .reduce((inner) => message([1, inner]), "x");
  const values = [kubernetesObject("v1", "Deep", [2, nested])];
  for (let index = 0; index < POD.length; index++) {
    for (const byte of "\0\x08\x7f\xff") values.push(POD.slice(0, index) + byte + POD.slice(index + 1));
  }
  for (const value of values) assert.ok(FORMATS[formatsOf(value)[0]].lines(value).length > 0);
});

test("line ends and a byte order mark are named, and shown only if they are mixed", () => {
  const show = (value) => [formatsOf(value)[0], describeText(value), ...FORMATS[formatsOf(value)[0]].lines(value)];
  assert.deepEqual(show("a\nb"), ["text", "", "a", "b"]);
  assert.deepEqual(show("a: 1\r\nb: 2\r\n"), ["yaml", "CRLF line ends", "a: 1", "b: 2"]);
  assert.deepEqual(show("a\rb"), ["text", "CR line ends", "a", "b"]);
  assert.deepEqual(show("a\r\nb\nc\rd"), ["text", "mixed line ends", "a\r\n", "b", "c\r", "d"]);
  assert.deepEqual(show("\xef\xbb\xbf[]"), ["json", "byte order mark", "[]"]);
});

test("a preview has no escapes where it cuts an emoji", () => {
  for (let length = 190; length < 200; length++) {
    assert.match(preview(fromText("a".repeat(length) + "👩‍💻".repeat(5)))[0].text, /^a+(👩‍💻)*👩?…$/u);
  }
});
