/** Bounds concurrent requests, and so their connections. They get their turns in order. */

import { alarm } from "../call.js";

export class Pool {
  #free: number;
  readonly #waiting = new Set<() => void>();

  constructor(size: number) {
    this.#free = size;
  }

  get isFull(): boolean {
    return this.#free === 0;
  }

  /** Takes a turn if one is free, which then needs a `release`. */
  tryAcquire(): boolean {
    if (this.isFull) return false;
    this.#free--;
    return true;
  }

  /** Takes a turn, which needs a `release`. False if `ms` pass first, or `signal` aborts. */
  acquire(ms: number, signal: AbortSignal | undefined): true | Promise<boolean> {
    if (this.tryAcquire()) return true;
    return new Promise((resolve) => {
      const leave = (hasTurn: boolean) => {
        this.#waiting.delete(wake);
        forget();
        resolve(hasTurn);
      };
      const wake = () => leave(true);
      const forget = alarm(ms, signal, () => leave(false));
      this.#waiting.add(wake);
    });
  }

  release(): void {
    const [wake] = this.#waiting;
    if (wake) wake();
    else this.#free++;
  }
}
