"""The files of `export`, `import` and `snapshot save`."""
