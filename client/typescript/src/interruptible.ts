/** An endless iterable that stops waiting when its consumer leaves. In browsers, package.json puts it in place of source.ts. */

export abstract class Source {
  abstract [Symbol.asyncIterator](): AsyncGenerator<unknown, void>;

  /** @internal A generator queues `return` and `throw` behind a pending `next`, so they must first end its wait. */
  protected interruptible<T>(start: (left: AbortController) => AsyncGenerator<T, void>): AsyncGenerator<T, void> {
    const left = new AbortController();
    const generator = start(left);
    const finish = generator.return.bind(generator);
    const fail = generator.throw.bind(generator);
    generator.return = (value) => (left.abort(), finish(value));
    generator.throw = (error: unknown) => (left.abort(), fail(error));
    return generator;
  }
}
