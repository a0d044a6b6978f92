#!/usr/bin/env node
// Runs the `kauri` program of this platform's package, and passes on signals and the exit code.
"use strict";

const { spawn } = require("node:child_process");
const { constants } = require("node:os");
const { isatty } = require("node:tty");
const { name, optionalDependencies } = require("./package.json");

// The exit codes of `kauri dev -- COMMAND`.
const NOT_STARTED = 125;
const SIGNALLED = 128;

function refuse(reason) {
  const platforms = Object.keys(optionalDependencies).map((it) => it.slice(name.length + 1));
  console.error(`kauri: ${reason}. There are programs for ${platforms.join(", ")}.`);
  process.exit(NOT_STARTED);
}

function findProgram() {
  const platform = `${process.platform}-${process.arch}`;
  const wanted = `${name}-${platform}`;
  if (!(wanted in optionalDependencies)) refuse(`there is no program for ${platform}`);
  // Otherwise the report looks up the names of this machine's addresses.
  process.report.excludeNetwork = true;
  const glibc = process.report.getReport().header.glibcVersionRuntime;
  if (process.platform === "linux" && !glibc) refuse("the program needs glibc, which Alpine does not have");
  let manifest;
  try {
    manifest = require(`${wanted}/package.json`);
  } catch {
    refuse(`the package ${wanted} is not installed; install it too`);
  }
  if (manifest.glibc && glibc.localeCompare(manifest.glibc, "en", { numeric: true }) < 0) {
    refuse(`the program needs glibc ${manifest.glibc}, and this system has ${glibc}`);
  }
  return require.resolve(`${wanted}/kauri`);
}

// A terminal sends Ctrl-C to the program too, and a second signal would cut its cleanup short.
let skipsInterrupt = isatty(0);
for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"]) {
  process.on(signal, () => {
    if (signal === "SIGINT" && skipsInterrupt) {
      skipsInterrupt = false;
    } else {
      child.kill(signal);
    }
  });
}
const child = spawn(findProgram(), process.argv.slice(2), { stdio: "inherit" });
child.on("error", (error) => refuse(`cannot start the program: ${error.message}`));
child.on("exit", (code, signal) => process.exit(code ?? SIGNALLED + constants.signals[signal]));
