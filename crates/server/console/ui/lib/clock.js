/** The real clock. Tests replace it. */
export const clock = {
  /** Returns milliseconds since 1970. */
  now: () => Date.now(),

  /** Waits for `ms` milliseconds, or until `signal` is aborted. */
  sleep(ms, signal) {
    return new Promise((resolve) => {
      const wake = () => {
        clearTimeout(timer);
        signal.removeEventListener("abort", wake);
        resolve();
      };

      const timer = setTimeout(wake, signal.aborted ? 0 : ms);
      signal.addEventListener("abort", wake);
    });
  },
};
