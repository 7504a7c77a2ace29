"""Tables from files, data frames and SQL, as typed Arrow batches. Importing a module loads Arrow."""
