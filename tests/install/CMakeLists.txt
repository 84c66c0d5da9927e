# What users do with an installed Tersum: find_package(), pkg-config, the installed tersum-run. All of it in one scratch
# prefix inside the build folder.
if(NOT TARGET tersum-run)
  return()
endif()
find_package(Python3 3.11 REQUIRED COMPONENTS Interpreter)
set(work ${CMAKE_CURRENT_BINARY_DIR})
set(stage ${work}/stage)
set(prefix ${work}/prefix)

function(install_test name)
  cmake_parse_arguments(TEST "" "" "NEEDS;COMMAND" ${ARGN})
  add_test(NAME install.${name} COMMAND ${TEST_COMMAND})
  set_tests_properties(install.${name} PROPERTIES LABELS multiprocess TIMEOUT 600
    FIXTURES_REQUIRED "${TEST_NEEDS}" RESOURCE_LOCK install)
endfunction()

# Installed to one place, then moved: nothing may remember where it was.
install_test(prefix COMMAND ${CMAKE_COMMAND} -DBUILD=${PROJECT_BINARY_DIR} -DSTAGE=${stage} -DPREFIX=${prefix}
  -P ${CMAKE_CURRENT_SOURCE_DIR}/install_and_move.cmake)
set_tests_properties(install.prefix PROPERTIES FIXTURES_SETUP installed)

set(run ${CMAKE_COMMAND} -E env --unset=TERSUM_TRANSPORT ${Python3_EXECUTABLE} ${CMAKE_CURRENT_SOURCE_DIR}/consume.py
  --prefix ${prefix} --work ${work} --libdir ${CMAKE_INSTALL_LIBDIR} --bindir ${CMAKE_INSTALL_BINDIR}
  --cmake ${CMAKE_COMMAND} --generator ${CMAKE_GENERATOR} --cc ${CMAKE_C_COMPILER} --cxx ${CMAKE_CXX_COMPILER}
  --sanitize=${TERSUM_SANITIZE})
install_test(layout NEEDS installed COMMAND ${run} layout)
install_test(c_by_find_package NEEDS installed COMMAND ${run} find_package c)
install_test(cpp_by_find_package NEEDS installed COMMAND ${run} find_package cpp)
install_test(c_by_pkg_config NEEDS installed COMMAND ${run} pkg_config c)
install_test(cpp_by_pkg_config NEEDS installed COMMAND ${run} pkg_config cpp)
tersum_long(install.c_by_find_package install.cpp_by_pkg_config)
install_test(tools NEEDS installed COMMAND ${run} tools)
if(EXISTS ${PROJECT_SOURCE_DIR}/tests/out_of_tree/run.cmake)
  set(sanitize)
  if(TERSUM_SANITIZE)
    set(sanitize "-DEXTRA_CACHE_ARGS=-DCMAKE_CXX_FLAGS=-fsanitize=${TERSUM_SANITIZE}")
  endif()
  foreach(example threshold fixed16)
    install_test(out_of_tree_${example} NEEDS installed COMMAND ${CMAKE_COMMAND} -DEXAMPLE=${example}
      -DTERSUM_PREFIX=${prefix} -DWORK_DIR=${work}/out_of_tree_${example} -DCMAKE_GENERATOR_NAME=${CMAKE_GENERATOR}
      ${sanitize} -P ${PROJECT_SOURCE_DIR}/tests/out_of_tree/run.cmake)
  endforeach()
  tersum_long(install.out_of_tree_fixed16)
endif()
