# Turns packages of `cargo metadata` into a CycloneDX document.

def checksums:
  [$lock | scan("name = \"(.*)\"\nversion = \"(.*)\"\nsource = .*\nchecksum = \"(.*)\"") | {key: (.[:2] | join(" ")), value: .[2]}]
  | from_entries;

# Scanners know the libraries in C and C++ by their own names. Their crates have their versions after a plus sign.
def bundled:
  {
    "librocksdb-sys": {name: "rocksdb", owner: "facebook", tag: "v", license: "Apache-2.0 AND BSD-3-Clause"},
    "lz4-sys": {name: "lz4", owner: "lz4", tag: "v", license: "BSD-2-Clause"},
    "tikv-jemalloc-sys": {name: "jemalloc", owner: "jemalloc", tag: "", license: "BSD-2-Clause"}
  }[.name] as $library
  | select($library)
  | ((.version | capture("\\+(lz4-)?(?<number>[0-9.]+)").number) // error("\(.name) names no version of its library")) as $number
  | $library
  | {type: "library", name, version: $number, purl: "pkg:github/\(.owner)/\(.name)@\(.tag)\($number)", licenses: [{expression: .license}]};

checksums as $checksums
| {
  bomFormat: "CycloneDX",
  specVersion: "1.5",
  version: 1,
  metadata: {
    timestamp: $created,
    component: {type: "application", name: "stentor", version: $version, licenses: [{expression: "Apache-2.0 OR MIT"}]}
  },
  components: map(
    {
      type: "library",
      name,
      version,
      purl: "pkg:cargo/\(.name)@\(.version | @uri)",
      # Old crates write a slash for OR.
      licenses: [{expression: .license | gsub(" */ *"; " OR ")}],
      hashes: [$checksums["\(.name) \(.version)"] // empty | {alg: "SHA-256", content: .}]
    },
    bundled
  )
}
