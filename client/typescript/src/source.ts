/**
 * An endless iterable that stops waiting when its consumer leaves.
 *
 * Node's `pipeline` tells a plain iterable nothing until its next item. So this also has as much of a readable stream as
 * `pipeline`, `compose` and `Duplex.from` use, without importing Node's. Unlike a real stream, it never reads ahead,
 * which would move a watch's token past changes that nobody has got, and it can be read again.
 */

import { Source as Interruptible } from "./interruptible.js";

type Listener = (error?: unknown) => void;

interface Destination {
  destroyed?: boolean;
  writableNeedDrain?: boolean;
  write(item: unknown): boolean;
  on(event: string, listener: Listener): unknown;
  removeListener(event: string, listener: Listener): unknown;
}

export abstract class Source extends Interruptible {
  /** @internal */
  readonly readable = true;
  /** @internal */
  readonly readableObjectMode = true;
  /** @internal */
  destroyed = false;
  /** That of the latest iteration. */
  #left: AbortController | undefined;
  #listeners: [event: string, listener: Listener][] = [];
  #reader: { items: AsyncGenerator<unknown, void>; ready?: unknown; busy?: boolean } | undefined;

  /** @internal */
  protected override interruptible<T>(start: (left: AbortController) => AsyncGenerator<T, void>): AsyncGenerator<T, void> {
    return super.interruptible((left) => start((this.#left = left)));
  }

  /** @internal */
  on(event: string, listener: Listener): this {
    this.#listeners.push([event, listener]);
    return this;
  }

  /** @internal Node asks this only for the events after which all listeners are dropped. */
  once(event: string, listener: Listener): this {
    return this.on(event, listener);
  }

  /** @internal */
  removeListener(event: string, listener: Listener): this {
    this.#listeners = this.#listeners.filter(([name, other]) => name !== event || other !== listener);
    return this;
  }

  /** @internal */
  destroy(): void {
    this.#finish("close");
  }

  /** @internal */
  read(): unknown {
    const reader = (this.#reader ??= { items: this[Symbol.asyncIterator]() });
    const { ready = null } = reader;
    reader.ready = undefined;
    if (ready !== null || reader.busy) return ready;
    reader.busy = true;
    reader.items.next().then(
      ({ done, value }) => {
        if (reader !== this.#reader) return;
        [reader.ready, reader.busy] = [value, false];
        if (done) this.#finish("end");
        for (const [event, listener] of this.#listeners) if (event === "readable") listener();
      },
      (error: unknown) => this.#finish("error", error),
    );
    return null;
  }

  /** @internal The caller ends `destination`. */
  pipe(destination: Destination): Destination {
    let full = destination.writableNeedDrain;
    const flow = () => {
      try {
        for (let item; !full && (item = this.read()) !== null; ) full = !destination.write(item);
      } catch (error) {
        this.#finish("error", error);
      }
    };
    const drained = () => ((full = false), flow());
    const closed = () => this.destroy();
    destination.on("drain", drained);
    destination.on("close", closed);
    this.on("readable", flow).on("close", () => {
      full = true;
      destination.removeListener("drain", drained);
      destination.removeListener("close", closed);
    });
    queueMicrotask(destination.destroyed ? closed : flow);
    return destination;
  }

  #finish(last: string, error?: unknown): void {
    const listeners = this.#listeners;
    [this.#listeners, this.#reader, this.destroyed] = [[], undefined, true];
    // Unless Node sees this right after `destroy`, it marks the object as destroyed for good.
    queueMicrotask(() => (this.destroyed = false));
    this.#left?.abort();
    for (const name of new Set([last, "close"])) {
      for (const [event, listener] of listeners) if (event === name) listener(error);
    }
  }
}
