"""The CSV reader, which detects the delimiter, header, decimal separator and compression."""
