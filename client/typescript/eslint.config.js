import js from "@eslint/js";
import typescript from "typescript-eslint";

const testCalls = { from: "package", package: "node:test", name: "test" };

export default [
  { ignores: ["dist/", "generated/", "suites/", "eslint.config.js"] },
  js.configs.recommended,
  ...typescript.configs.strict,
  ...typescript.configs.recommendedTypeCheckedOnly,
  {
    languageOptions: { parserOptions: { projectService: true } },
    rules: {
      "@typescript-eslint/no-floating-promises": ["error", { allowForKnownSafeCalls: [testCalls] }],
      // Calls are async so that a bad argument rejects their promise, instead of throwing.
      "@typescript-eslint/require-await": "off",
      // `Callback<void>` is how Node's own types spell a callback without a result.
      "@typescript-eslint/no-invalid-void-type": "off",
    },
  },
];
