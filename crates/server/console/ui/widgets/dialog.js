import { html, useLayoutEffect, useRef } from "../preact.js";

/** A modal form. While `isHeld`, Escape doesn't close it. */
export function Dialog({ title, isHeld, onSubmit, onClose, children }) {
  const dialog = useRef();
  useLayoutEffect(() => {
    const element = dialog.current;
    element.showModal();
    // Closing returns the focus to where it was.
    return () => element.close();
  }, []);

  function submit(event) {
    event.preventDefault();
    onSubmit();
  }

  return html`
    <dialog class="card" ref=${dialog} aria-labelledby="dialog-title" closedby=${isHeld ? "none" : "closerequest"}
      onCancel=${(event) => isHeld && event.preventDefault()} onClose=${(event) => event.target.isConnected && onClose()}>
      <form onSubmit=${submit}><h1 id="dialog-title">${title}</h1>${children}</form>
    </dialog>
  `;
}
