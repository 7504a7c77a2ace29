"""Images and videos: directory layouts, decoding and augmentation."""
