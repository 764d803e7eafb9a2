// Shows the protobuf objects of Kubernetes in the style of YAML. The page knows the names of the metadata, and of some
// fields of common kinds. Other fields are shown with their numbers.

import { escapeBytes, toText } from "./bytes.js";
import { readFields } from "./protobuf.js";

const MAGIC = "k8s\0";
const MAX_DEPTH = 16;

// A schema maps field numbers to a name, or to a name and a type. The type is a schema, TIME or MAP.
const TIME = Symbol("time");
const MAP = Symbol("map");

const METADATA = {
  1: "name",
  2: "generateName",
  3: "namespace",
  4: "selfLink",
  5: "uid",
  6: "resourceVersion",
  7: "generation",
  8: ["creationTimestamp", TIME],
  9: ["deletionTimestamp", TIME],
  10: "deletionGracePeriodSeconds",
  11: ["labels", MAP],
  12: ["annotations", MAP],
  13: ["ownerReference", { 1: "kind", 3: "name", 4: "uid", 5: "apiVersion", 6: "controller" }],
  14: "finalizer",
  17: ["managedFields", { 1: "manager", 2: "operation", 3: "apiVersion", 4: ["time", TIME], 6: "fieldsType" }],
};
const CONTAINER = { 1: "name", 2: "image", 3: "command", 4: "arg", 7: ["env", { 1: "name", 2: "value" }] };
const POD_SPEC = { 2: ["container", CONTAINER], 3: "restartPolicy", 8: "serviceAccountName", 10: "nodeName" };
const POD_TEMPLATE = { 1: ["metadata", METADATA], 2: ["spec", POD_SPEC] };
const LEASE_SPEC = {
  1: "holderIdentity",
  2: "leaseDurationSeconds",
  3: ["acquireTime", TIME],
  4: ["renewTime", TIME],
  5: "leaseTransitions",
};
const KINDS = new Map([
  ["ConfigMap", { 2: ["data", MAP], 3: ["binaryData", MAP], 4: "immutable" }],
  ["Deployment", { 2: ["spec", { 1: "replicas", 2: "selector", 3: ["template", POD_TEMPLATE] }], 3: "status" }],
  ["Lease", { 2: ["spec", LEASE_SPEC] }],
  ["Pod", { 2: ["spec", POD_SPEC], 3: ["status", { 1: "phase", 5: "hostIP", 6: "podIP" }] }],
  ["Secret", { 2: ["data", MAP], 3: "type", 5: "immutable" }],
]);

/** Returns the value of a field, if `bytes` is a message that has it with this JavaScript type. */
function field(bytes, number, type = "string") {
  return readFields(bytes ?? "")?.find((field) => field.number === number && typeof field.value === type)?.value;
}

/** Returns `{ apiVersion, kind, name, body }`, or null if the value isn't an object of Kubernetes. */
export function readObject(bytes) {
  if (!bytes.startsWith(MAGIC)) return null;

  const envelope = bytes.slice(MAGIC.length);
  const [type, body] = [field(envelope, 1), field(envelope, 2)];
  const kind = field(type, 2);
  if (!kind || body === undefined || !readFields(body)) return null;

  const name = field(field(body, 1), 1) ?? "";
  return { apiVersion: escapeBytes(field(type, 1) ?? ""), kind: escapeBytes(kind), name: escapeBytes(name), body };
}

/** Returns the lines that show an object of `readObject`. */
export function objectLines({ apiVersion, kind, body }) {
  const schema = { 1: ["metadata", METADATA], ...KINDS.get(kind) };
  return [`apiVersion: ${apiVersion}`, `kind: ${kind}`, ...messageLines(readFields(body), schema, 0)];
}

function* messageLines(fields, schema, depth) {
  const indent = "  ".repeat(depth);
  let previous = null;

  // Kubernetes also encodes the fields that are empty.
  for (const { number, value } of fields.filter(({ value }) => value !== "")) {
    const [name, type] = [schema[number] ?? `#${number}`].flat();
    if (typeof value === "bigint") {
      yield `${indent}${name}: ${value}`;
    } else if (type === MAP) {
      if (previous !== number) yield `${indent}${name}:`;
      yield `${indent}  ${escapeBytes(field(value, 1) ?? "")}: ${escapeBytes(field(value, 2) ?? "")}`;
    } else if (type === TIME) {
      const time = new Date(Number(field(value, 1, "bigint") ?? 0) * 1000).toJSON();
      yield `${indent}${name}: ${time?.replace(".000", "") ?? escapeBytes(value)}`;
    } else {
      const nested = depth < MAX_DEPTH && (type || !isPrintable(value)) && readFields(value);
      yield nested ? `${indent}${name}:` : `${indent}${name}: ${escapeBytes(value)}`;
      if (nested) yield* messageLines(nested, type ?? {}, depth + 1);
    }
    previous = number;
  }
}

function isPrintable(bytes) {
  return !/[\0-\x1f]/.test(bytes) && toText(bytes) !== null;
}
