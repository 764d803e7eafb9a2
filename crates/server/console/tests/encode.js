// Encodes objects as Kubernetes stores them.

function varint(number) {
  return number < 128
    ? String.fromCharCode(number)
    : String.fromCharCode((number % 128) + 128) + varint(Math.floor(number / 128));
}

/** Encodes pairs of a field number and a value, which is a number or a byte string. */
export function message(...fields) {
  const encode = ([number, value]) =>
    typeof value === "number"
      ? varint(number * 8) + varint(value)
      : varint(number * 8 + 2) + varint(value.length) + value;
  return fields.map(encode).join("");
}

export function kubernetesObject(apiVersion, kind, ...fields) {
  return `k8s\0${message([1, message([1, apiVersion], [2, kind])], [2, message(...fields)], [3, ""], [4, ""])}`;
}

export function pod(name, image, node) {
  const label = message([1, "app"], [2, "checkout"]);
  const metadata = message([1, name], [2, ""], [3, "shop"], [8, message([1, 1_700_000_000])], [11, label]);
  const spec = message([2, message([1, "app"], [2, image])], [3, "Always"], [10, node]);
  return kubernetesObject("v1", "Pod", [1, metadata], [2, spec], [3, message([1, "Running"])]);
}
