import js from "@eslint/js";
import globals from "globals";

export default [js.configs.recommended, { files: ["crates/console/assets/*.js"], languageOptions: { globals: globals.browser } }];
