export { default } from "../../../client/typescript/eslint.config.js";
