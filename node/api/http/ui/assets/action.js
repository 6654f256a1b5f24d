// Runs the handlers of clicks and submits. One that returns a promise is an *action*, and a double click runs it once.

const running = new WeakSet();
let lastClick = { target: null, isAction: false };
let hasTyped = false;

/** Call an event's handler, unless the element's last action is still running. */
export function act(event, handler) {
  const element = event.currentTarget;
  if (running.has(element)) return event.preventDefault();
  const result = handler(event);
  if (!(result instanceof Promise)) return;
  lastClick.isAction = true;
  hasTyped = false;
  running.add(element);
  result.finally(() => running.delete(element));
}

/** Whether the user has typed something since the last action began. */
export const hasTypedSinceAction = () => hasTyped;
addEventListener("input", () => (hasTyped = true), { capture: true });

// A fast action is over before the second click, which then hits the same button again, or whatever has taken its place.
addEventListener("click", dropSecondClick, { capture: true });
function dropSecondClick(event) {
  if (event.detail === 1) lastClick = { target: event.target, isAction: false };
  if (event.detail < 2 || (!lastClick.isAction && lastClick.target?.isConnected)) return;
  event.preventDefault();
  event.stopImmediatePropagation();
}
