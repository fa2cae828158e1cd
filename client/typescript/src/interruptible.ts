/** An endless iterable that stops waiting when its consumer leaves. In browsers, package.json puts it in place of source.ts. */

export abstract class Source {
  /** @internal That of the latest iteration. */
  protected left: AbortController | undefined;

  abstract [Symbol.asyncIterator](): AsyncGenerator<unknown, void>;

  /** @internal A generator queues `return` and `throw` behind a pending `next`, so they must first end its wait. */
  protected interruptible<T>(start: (left: AbortController) => AsyncGenerator<T, void>): AsyncGenerator<T, void> {
    const left = (this.left = new AbortController());
    const generator = start(left);
    const [finish, fail] = [generator.return.bind(generator), generator.throw.bind(generator)];
    generator.return = (value) => (left.abort(), finish(value));
    generator.throw = (error: unknown) => (left.abort(), fail(error));
    return generator;
  }
}
