// Preact with htm's templates. index.html loads Preact as classic scripts, because its modules import each other by
// package name. That needs an import map, which is an inline script, and the Content-Security-Policy forbids those.

import htm from "./vendor/htm/dist/htm.module.js";

export const { createContext, render } = globalThis.preact;
export const { useContext, useEffect, useLayoutEffect, useMemo, useRef, useState } = globalThis.preactHooks;
export const html = htm.bind(globalThis.preact.h);
