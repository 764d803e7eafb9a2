// Preact with htm's templates.

import htm from "./vendor/htm/dist/htm.module.js";
import { h } from "./vendor/preact/dist/preact.mjs";

export { createContext, render } from "./vendor/preact/dist/preact.mjs";
export {
  useContext,
  useEffect,
  useLayoutEffect,
  useMemo,
  useRef,
  useState,
} from "./vendor/preact/hooks/dist/hooks.mjs";
export const html = htm.bind(h);
