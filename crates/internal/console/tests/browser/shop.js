// The keys and the traffic of an imaginary shop.

import { setTimeout } from "node:timers/promises";

import { pod } from "../encode.js";

export const CONFIG = "/config/checkout/settings";
export const POD = "/registry/pods/shop/checkout-7d9f4";
export const SESSIONS = 1280;

const SERVICES = ["cart", "catalog", "checkout", "payments", "search"];

/** Writes the keys, and returns the revisions of the versions of `CONFIG`. Waits `pauseMs` before each version. */
export async function fill(member, pauseMs) {
  for (let first = 0; first < SESSIONS; first += 128) {
    const toPair = (_, index) => [`/sessions/${String(first + index).padStart(5, "0")}`, `{"cart":${index % 7}}`];
    await member.putAll(Array.from({ length: 128 }, toPair));
  }
  await member.putAll([
    ["/config/cart/settings", '{"max_items":100}'],
    ["/config/checkout/banner", "Free shipping until Sunday"],
    ["/config/checkout/currencies", '["EUR","GBP","USD"]'],
    ["/config/checkout/rate-limit", "500"],
    ["/config/payments/providers", '["card","invoice"]'],
    ["/config/search/synonyms", "sofa: couch\ntv: television\n"],
    ["/flags/gift-cards", "off"],
    ["/flags/one-click", "on"],
    [POD, pod("checkout-7d9f4", "shop/checkout:2.14.0", "worker-2")],
  ]);

  const settings = {
    replicas: 4,
    database: { host: "orders-primary.internal", port: 5432, pool_size: 20, timeout_ms: 2000 },
    payments: { provider: "card", retries: 3, capture: "on_shipment" },
    features: ["coupons", "saved-cards"],
    log_level: "info",
  };
  const edits = [
    () => {},
    () => (settings.replicas = 6),
    () => settings.features.push("gift-wrap"),
    () => (settings.database.pool_size = 40),
    () => {
      Object.assign(settings.database, { host: "orders-replica.internal", timeout_ms: 20 });
      settings.features.unshift("one-click");
    },
  ];
  const revisions = [];
  for (const edit of edits) {
    await setTimeout(pauseMs);
    edit();
    revisions.push(await member.put(CONFIG, settings));
  }
  return revisions;
}

/** Keeps writing until the returned function is called. */
export function startTraffic(member) {
  let isRunning = true;
  async function run() {
    for (let step = 0; isRunning; step++) {
      const service = SERVICES[(step * 3) % SERVICES.length];
      const order = `/orders/${48_200 + Math.floor(step / 8)}`;
      const writes = {
        0: () => member.put(order, { status: "placed", items: (step % 5) + 1, total: `${19 + (step % 83)}.90` }),
        2: () => member.put(`/locks${order}`, `payments-${(step % 3) + 1}`),
        4: () => member.put(order, { status: "paid", method: "card" }),
        6: () => member.delete(`/locks${order}`),
      };
      const status = { address: `10.0.3.${11 + (step % 15)}:8080`, healthy: true, connections: (step * 37) % 240 };
      await (writes[step % 8]?.() ?? member.put(`/services/${service}/${(step % 3) + 1}`, status));
      await setTimeout(90 + 45 * Math.sin(step / 25));
    }
  }
  const running = run();
  return () => {
    isRunning = false;
    return running;
  };
}
